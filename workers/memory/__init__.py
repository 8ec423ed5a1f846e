"""Memory planning: estimates of a rank's peak RSS, and admission against memory limits."""
