//! Clients and nodes work only with their own cluster, and with its current users.
