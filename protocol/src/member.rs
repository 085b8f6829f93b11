//! Roles in the status of a group's members.

use crate::cluster::{BrokerGroupInfo, GroupStatus, MemberStatus};

impl MemberStatus {
    /// Returns whether this member is a witness, whose API port serves only the `MemberAdmin` service for the group.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.role == "witness"
    }
}

impl GroupStatus {
    /// Returns the members that store messages and serve requests: all but the witnesses.
    #[doc(hidden)]
    pub fn data_members(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| !member.is_witness())
    }
}

impl BrokerGroupInfo {
    /// Returns the members that store messages and serve requests: all but the witnesses.
    #[doc(hidden)]
    pub fn data_members(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| !member.is_witness())
    }
}
