"""The APIs that managers serve. They authorize requests and call the packages below them."""
