"""Who may connect and what a client may do: authentication, access rules, bans and rate limits."""
