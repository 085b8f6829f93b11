//! Fuzzes the remoting codec. Every input must be rejected or survive a round trip, in bounded time and memory.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use mq_remoting::{batch, codec, recall_handle};

fuzz_target!(|input: &[u8]| {
    // The prefix is computed, since the fuzzer would rarely guess it.
    let bytes = Bytes::from([&(input.len() as u32).to_be_bytes(), input].concat());
    if let Ok(frame) = codec::decode(bytes) {
        assert!(frame.fields.len() <= codec::FIELDS_MAX);
        let encoded = codec::encode(&frame).expect("a short frame");
        assert_eq!(codec::decode(encoded).as_ref(), Ok(&frame));
        for name in frame.fields.keys() {
            assert!(frame.number::<i64>(name).err().is_none_or(|error| error.remark.len() < name.len() + 1_000));
        }
        recall_handle::decode(&frame.remark);
    }
    if let Ok(entries) = batch::decode(Bytes::copy_from_slice(input), 16) {
        assert_eq!(batch::decode(batch::encode(&entries), 16), Ok(entries));
    }
});
