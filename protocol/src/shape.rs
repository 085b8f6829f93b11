//! The nesting of request messages, generated from the `.proto` files, for walking an encoded request without
//! decoding it.

/// A protobuf message type.
#[derive(Debug)]
pub struct Shape {
    messages: &'static [(u64, &'static Shape)],
}

impl Shape {
    /// Returns the message type of a field; `None` if the field is unknown or not a message.
    #[must_use]
    pub fn message(&self, field: u64) -> Option<&'static Self> {
        self.messages.iter().find(|(number, _)| *number == field).map(|(_, shape)| *shape)
    }
}

include!(concat!(env!("OUT_DIR"), "/shapes.rs"));

/// Returns the request type of the RPC at `path`.
#[must_use]
pub fn of_request(path: &str) -> Option<&'static Shape> {
    let at = REQUESTS.binary_search_by(|(known, _)| (*known).cmp(path)).ok()?;
    Some(REQUESTS[at].1)
}

/// Returns the paths of all RPCs.
pub fn paths() -> impl Iterator<Item = &'static str> {
    REQUESTS.iter().map(|(path, _)| *path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn send_request_shape_lists_nested_messages() {
        let send = of_request("/apache.rocketmq.v2.MessagingService/SendMessage").expect("known RPC");
        let message = send.message(1).expect("Message");
        assert!(send.message(2).is_none());
        assert!(message.message(2).is_some(), "an entry of the user properties");
        assert!(message.message(3).is_some_and(|system| system.message(2).is_none()), "keys are strings");
        assert!(message.message(4).is_none(), "the body is bytes");
        assert!(of_request("/raftmq.cluster.v1.BrokerAdmin/GetStatus").is_some());
        assert!(of_request("/apache.rocketmq.v2.MessagingService/Nothing").is_none());
    }
}
