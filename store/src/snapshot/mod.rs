//! Snapshots received from another member: manifest, staging and installation.

mod install;
mod manifest;
mod staging;
mod state;

pub use install::{Install, finish_install, install};
pub use manifest::{FILES_MAX, Manifest, SEGMENTS_MAX, ShippedFile, shipped_files};
pub use staging::{FileWriter, Part, PartWriter, Staging, remove_staging};
pub use state::{checkpoint_digests, state_digests};
