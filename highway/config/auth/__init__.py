"""What `auth:` refers to: password files, tokens and their keys, and the ACL files of mosquitto."""
