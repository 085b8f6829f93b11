//! Compressed message bodies.
