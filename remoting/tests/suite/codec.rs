//! Frames and batches: known encodings, round trips and malformed input.

use bytes::Bytes;
use mq_remoting::codec::{self, CodecError, FIELDS_MAX, FRAME_MAX, HEADER_MAX};
use mq_remoting::{Frame, Serialization, batch, recall_handle, response};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

fn wire(serialization: u8, header: &[u8], body: &[u8]) -> Bytes {
    let len = (4 + header.len() + body.len()) as u32;
    [&len.to_be_bytes(), &[serialization][..], &(header.len() as u32).to_be_bytes()[1..], header, body]
        .concat()
        .into()
}

#[test]
fn json_header_accepts_what_clients_write() {
    let header =
        br#"{"code":310,"extFields":{"b":"t","e":3,"m":false,"n":null,"i":"K\u0001v\u0002"},"flag":2,
        "language":"GO","opaque":7,"serializeTypeCurrentRPC":"JSON","version":317,"remark":null}"#;
    let frame = codec::decode(wire(0, header, b"body")).expect("valid");
    let expected = Frame::request(310).with("b", "t").with("e", 3).with("m", false).with("i", "K\u{1}v\u{2}");
    let expected =
        Frame { language: "GO", opaque: 7, version: 317, ..expected.with_body("body").into_one_way() };
    assert_eq!(frame, expected);
    for (language, expected) in [("9", "GO"), ("\"COBOL\"", "OTHER"), ("null", "OTHER")] {
        let header = format!(r#"{{"code":1,"language":{language}}}"#);
        assert_eq!(codec::decode(wire(0, header.as_bytes(), b"")).expect("valid").language, expected);
    }
}

#[test]
fn binary_header_has_rocketmq_layout() {
    let header = [
        &[0, 17, 0, 1, 153, 0, 0, 0, 5, 0, 0, 0, 1][..],
        &[0, 0, 0, 2],
        b"no",
        &[0, 0, 0, 9, 0, 1, b'k', 0, 0, 0, 2, b'v', b'w'],
    ];
    let frame = Frame::error(17, "no").with("k", "vw").with_body("x");
    let frame =
        Frame { language: "JAVA", version: 409, opaque: 5, serialization: Serialization::Binary, ..frame };
    assert_eq!(codec::encode(&frame), Ok(wire(1, &header.concat(), b"x")));
}

#[test]
fn limits_name_the_value() {
    let too_large = |what, value, limit| CodecError::TooLarge { what, value, limit };
    assert_eq!(codec::frame_len(((FRAME_MAX - 4) as u32).to_be_bytes()), Ok(FRAME_MAX));
    let error = codec::frame_len(((FRAME_MAX - 3) as u32).to_be_bytes());
    assert_eq!(error, Err(too_large("the frame length", FRAME_MAX + 1, FRAME_MAX)));
    let error = codec::decode(wire(0, &vec![b' '; HEADER_MAX + 1], b""));
    assert_eq!(error, Err(too_large("the header length", HEADER_MAX + 1, HEADER_MAX)));
    assert!(codec::encode(&Frame::ok().with_body(vec![0; FRAME_MAX])).is_err());
    assert_eq!(codec::decode(wire(2, b"{}", b"")), Err(CodecError::Serialization(2)));
    for serialization in [Serialization::Json, Serialization::Binary] {
        let frame = (0..=FIELDS_MAX).fold(Frame::request(1), |frame, key| frame.with(&key.to_string(), ""));
        let bytes = codec::encode(&Frame { serialization, ..frame }).expect("encoding has no field limit");
        let error = codec::decode(bytes).expect_err("too many fields").to_string();
        assert!(error.contains("129; the limit is 128"), "{error}");
    }
    let nested = format!(r#"{{"code":1,"language":{}}}"#, "[".repeat(100_000));
    assert!(matches!(codec::decode(wire(0, nested.as_bytes(), b"")), Err(CodecError::Header(_))));
}

#[test]
fn field_errors_name_the_field_and_a_bounded_value() {
    let frame = Frame::request(1).with("queueId", "é".repeat(1_000)).with("empty", "").with("flag", "TRUE");
    let error = frame.number::<u32>("queueId").expect_err("not a number");
    assert!(error.remark.contains("queueId is \"éé") && error.remark.len() < 200, "{error}");
    assert_eq!(frame.text("empty").expect_err("missing").code, response::INVALID_PARAMETER);
    assert_eq!((frame.optional::<u32>("absent"), frame.flag("flag")), (Ok(None), true));
}

#[test]
fn recall_handle_carries_the_token() {
    assert_eq!(
        recall_handle::decode(&recall_handle::encode("t", "b", "token", "id")).as_deref(),
        Some("token")
    );
    assert_eq!((recall_handle::decode("!"), recall_handle::decode("djEgdA==")), (None, None));
}

prop_compose! {
    fn frames()(
        numbers in any::<(i16, i16, i32)>(), flags in any::<(bool, bool, bool)>(), remark in ".{0,20}",
        fields in prop::collection::btree_map("(?s).{0,8}", "(?s).{0,20}", 0..6), body in prop::collection::vec(any::<u8>(), 0..40),
    ) -> Frame {
        let serialization = if flags.2 { Serialization::Json } else { Serialization::Binary };
        let frame = Frame::request(numbers.0.into()).with_body(body);
        Frame { version: numbers.1.into(), opaque: numbers.2, is_response: flags.0, one_way: flags.1, remark, fields, serialization, ..frame }
    }
}

prop_compose! {
    fn entries()(flag in any::<i32>(), parts in any::<(Vec<u8>, Vec<u8>)>()) -> batch::Entry {
        batch::Entry { flag, body: parts.0.into(), properties: parts.1.into() }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, rng_seed: RngSeed::Fixed(9_876), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn frames_round_trip_and_no_prefix_decodes(frame in frames(), cut in any::<prop::sample::Index>()) {
        let bytes = codec::encode(&frame).expect("within the limits");
        prop_assert!(codec::decode(bytes.slice(..cut.index(bytes.len()))).is_err());
        prop_assert_eq!(codec::decode(bytes), Ok(frame));
    }

    #[test]
    fn corrupt_frame_is_rejected_or_round_trips(frame in frames(), changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4)) {
        let mut bytes = codec::encode(&frame).expect("within the limits").to_vec();
        changes.iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = *byte);
        if let Ok(frame) = codec::decode(bytes.into()) {
            prop_assert_eq!(codec::decode(codec::encode(&frame).expect("within the limits")), Ok(frame));
        }
    }

    #[test]
    fn batches_round_trip_and_respect_their_limit(entries in prop::collection::vec(entries(), 1..5)) {
        let bytes = batch::encode(&entries);
        prop_assert!(batch::decode(bytes.clone(), entries.len() - 1).is_err());
        prop_assert!(batch::decode(bytes.slice(..bytes.len() - 1), 9).is_err());
        prop_assert_eq!(batch::decode(bytes, entries.len()), Ok(entries));
    }
}
