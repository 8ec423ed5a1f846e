"""What a rank reports about its steps: metrics, progress, times and profiles."""
