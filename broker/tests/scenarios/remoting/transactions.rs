//! Remoting: transactions.
