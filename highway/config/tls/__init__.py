"""The certificates and revocation lists of a configuration, and their expiry."""
