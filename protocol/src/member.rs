//! Roles in the status of a group's members.

use crate::cluster::MemberStatus;

impl MemberStatus {
    /// Returns whether this member is a witness, whose API port serves only the `MemberAdmin` service for the group.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.role == "witness"
    }
}
