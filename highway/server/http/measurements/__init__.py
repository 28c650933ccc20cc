"""What the API measures: samples, rates, lags and dropped messages."""
