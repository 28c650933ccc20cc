"""The request handlers of the API, by resource. Importing a module adds its handlers to `openapi.ROUTES`."""
