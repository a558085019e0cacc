"""HTTP and TLS, as Docker's clients speak them."""
