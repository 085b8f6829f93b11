//! Tests of the codec and of a served connection.

#[cfg(test)]
mod codec;
#[cfg(test)]
mod server;
