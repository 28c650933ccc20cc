"""The files of a broker, as commands find and use them: configuration, data directory, owners and permissions."""
