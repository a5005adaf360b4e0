//! Tests for the login of a proxy, and the logins of its clients.
