//! The encodings and limits that the front ends share with `cluster`, which is their client on other brokers.

pub(crate) use crate::cluster::admin::AdminResponse;
pub(crate) use crate::cluster::convert;
pub(crate) use crate::cluster::forward::{
    MESSAGE_BYTES_MAX, Operation, Peer, REQUEST_BYTES_MAX, TERM_HEADER,
};
pub(crate) use crate::cluster::operations::{Reply, UNKNOWN_OPERATION, name as operation_name};
