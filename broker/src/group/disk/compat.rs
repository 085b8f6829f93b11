//! The method names of release 0.1.0 that need this module's private items.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mq_store::FileSystem;
use tokio_util::sync::CancellationToken;

use super::DiskMonitor;
use super::headroom::{Headroom, HeadroomFs};

#[doc(hidden)]
impl DiskMonitor {
    #[deprecated(note = "internal to the broker")]
    pub fn available(&self) -> u64 {
        self.available.load(Ordering::Relaxed)
    }

    #[deprecated(note = "use `is_exhausted`")]
    pub fn is_closed(&self) -> bool {
        self.is_exhausted()
    }

    #[deprecated(note = "internal to the broker")]
    pub fn is_full(&self) -> bool {
        self.is_above_watermark()
    }

    #[deprecated(note = "internal to the broker")]
    pub async fn watch(self: Arc<Self>, data: PathBuf, stop: CancellationToken) {
        self.run(data, stop).await;
    }
}

#[doc(hidden)]
impl Headroom {
    #[deprecated(note = "internal to the broker")]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    #[deprecated(note = "internal to the broker")]
    pub fn is_held(&self) -> bool {
        self.is_reserved()
    }

    #[deprecated(note = "internal to the broker")]
    pub fn take(&self) -> std::io::Result<()> {
        self.reserve()
    }

    #[deprecated(note = "internal to the broker")]
    pub fn give(&self) -> bool {
        self.release()
    }
}

#[doc(hidden)]
impl HeadroomFs {
    #[deprecated(note = "internal to the broker")]
    pub fn new(inner: Arc<dyn FileSystem>, headroom: Arc<Headroom>) -> Self {
        Self { inner, headroom }
    }
}
