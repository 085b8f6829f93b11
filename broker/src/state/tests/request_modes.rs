//! The consume modes of remoting consumer groups.

use mq_protocol::cluster::RequestModeCommand;
use mq_protocol::feature_level;

use super::super::keys::GroupRef;
use super::super::request_modes::{MAX_REQUEST_MODES, RequestMode};
use super::*;

fn fixture() -> Fixture {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.feature_level = feature_level::REMOTING_POP;
    fixture
}

fn set(topic: &str, pop: bool, shared_members: u32) -> EncodedItem {
    let command = RequestModeCommand {
        group_id: 1,
        group_incarnation: 1,
        topic: topic.to_owned(),
        pop,
        shared_members,
    };
    item(command::REQUEST_MODE, &command)
}

fn mode(fixture: &Fixture, topic: &str) -> Option<RequestMode> {
    fixture.machine.request_modes.read().get(GroupRef { id: 1, incarnation: 1 }, topic)
}

#[test]
fn modes_survive_a_restart_and_their_topic_but_not_their_group() {
    let mut fixture = fixture();
    fixture.frame(&[
        set("t", true, 2),
        set("later", true, 0),
        set("later", false, 0),
        set("never", false, 0),
    ]);
    fixture.apply_one(delete_topic("t"));
    fixture.restart();
    assert_eq!(
        ["t", "later", "never"].map(|topic| mode(&fixture, topic)),
        [Some(RequestMode::Pop { shared_members: 2 }), Some(RequestMode::Pull), None]
    );
    fixture.frame(&[delete_group("g"), put_group("g")]);
    assert_eq!(fixture.apply_one(set("t", true, 0)).code(), Code::UnknownGroup);
    fixture.restart();
    assert_eq!(["t", "later"].map(|topic| mode(&fixture, topic)), [None, None]);
}

#[test]
fn the_limit_rejects_only_new_modes() {
    let mut fixture = fixture();
    let items: Vec<_> = (0..MAX_REQUEST_MODES).map(|topic| set(&topic.to_string(), true, 0)).collect();
    for frame in items.chunks(1_000) {
        fixture.frame(frame);
    }
    let results = fixture.frame(&[set("t", true, 0), set("0", false, 0)]);
    assert_eq!([results[0].code(), results[1].code()], [Code::Invalid, Code::Ok]);
}
