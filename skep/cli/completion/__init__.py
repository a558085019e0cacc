"""Shell completion: candidate lookup and the scripts for each shell."""
