//! Wire format of the manifest. It is sent in parts to bound the message size and to show progress.

use mq_protocol::cluster as wire;
use mq_store::commit_log::SegmentOutline;
use mq_store::snapshot::{FILES_MAX, Manifest, SEGMENTS_MAX, ShippedFile};
use mq_store::{EntryId, LogOffset};

use crate::config::Role;
use crate::error::Malformed;
use crate::membership::codec::role_to_wire;
use crate::network::convert;
use crate::types::{entry_id, log_id};

/// Format version of the manifest and of the files that it lists.
pub(crate) const VERSION: u32 = 1;
/// Segments or files in one part.
pub(crate) const PART_LEN: usize = 1024;

fn id_to_wire(id: EntryId) -> Option<wire::LogId> {
    Some(convert::log_id_to_wire(&log_id(id)))
}

fn id_from_wire(id: Option<wire::LogId>, field: &str) -> Result<EntryId, Malformed> {
    let id = id.ok_or_else(|| Malformed(format!("snapshot: no {field}")))?;
    Ok(entry_id(&convert::log_id_from_wire(&id)))
}

pub(crate) fn segment_to_wire(outline: &SegmentOutline) -> wire::SnapshotSegment {
    let SegmentOutline { base, first, last, end, prev_crc, chain } = *outline;
    let (first, last) = (id_to_wire(first), id_to_wire(last));
    wire::SnapshotSegment { base: base.0, first, last, end: end.0, prev_crc, chain }
}

pub(crate) fn file_to_wire(file: &ShippedFile) -> Option<wire::SnapshotFile> {
    let ShippedFile { path, len, crc } = file;
    Some(wire::SnapshotFile { path: path.to_str()?.to_owned(), len: *len, crc: *crc })
}

/// Reassembles a manifest from its parts.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    head: Option<wire::SnapshotHead>,
    segments: Vec<SegmentOutline>,
    files: Vec<ShippedFile>,
}

impl Incoming {
    /// Adds a part and returns whether it was the last one.
    pub(crate) fn push(&mut self, part: wire::SnapshotPart) -> Result<bool, Malformed> {
        let wire::SnapshotPart { header: _, head, segments, files, complete } = part;
        match (&self.head, head) {
            (None, Some(head)) if head.version == VERSION => self.head = Some(head),
            (None, Some(head)) => {
                return Err(Malformed(format!(
                    "snapshot: unsupported version {}, expected {VERSION}",
                    head.version
                )));
            }
            (None, None) => return Err(Malformed("snapshot: no head".into())),
            (Some(_), _) => {}
        }
        for segment in segments {
            let wire::SnapshotSegment { base, first, last, end, prev_crc, chain } = segment;
            let (first, last) = (id_from_wire(first, "first entry")?, id_from_wire(last, "last entry")?);
            let (base, end) = (LogOffset(base), LogOffset(end));
            self.segments.push(SegmentOutline { base, first, last, end, prev_crc, chain });
        }
        self.files.extend(files.into_iter().map(|file| {
            let wire::SnapshotFile { path, len, crc } = file;
            ShippedFile { path: path.into(), len, crc }
        }));
        if self.segments.len() > SEGMENTS_MAX || self.files.len() > FILES_MAX {
            let (segments, files) = (self.segments.len(), self.files.len());
            return Err(Malformed(format!("snapshot of {segments} segments and {files} files")));
        }
        Ok(complete)
    }

    /// Returns the offer number and the manifest. Rejects a snapshot from a witness or with different size
    /// settings.
    pub(crate) fn finish(self, segment_size: u64, frame_limit: u32) -> Result<(u64, Manifest), Malformed> {
        let Self { head, segments, files } = self;
        let Some(head) = head else { return Err(Malformed("snapshot: no head".into())) };
        if head.role == role_to_wire(Role::Witness) {
            return Err(Malformed("snapshot of a witness, which has no state".into()));
        }
        if (head.segment_size, head.frame_limit) != (segment_size, frame_limit) {
            let (size, limit) = (head.segment_size, head.frame_limit);
            return Err(Malformed(format!(
                "snapshot of a group with segment size {size}, frame limit {limit}"
            )));
        }
        let snapshot = id_from_wire(head.last, "last entry")?;
        let (log_end, chain) = (LogOffset(head.log_end), head.chain);
        let manifest = Manifest { snapshot, log_end, chain, segments, files };
        manifest.check(segment_size).map_err(|error| Malformed(error.to_string()))?;
        Ok((head.offer, manifest))
    }
}
