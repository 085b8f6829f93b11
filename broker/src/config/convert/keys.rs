//! The keys of RocketMQ 4.0 to 5.5, grouped by what becomes of them.
//!
//! `keys.txt` has the fields of `BrokerConfig`, `MessageStoreConfig`, `NettyServerConfig`, `NettyClientConfig` and
//! `AuthConfig`, and those of the controller, the container, tiered storage and the name server. Each paragraph is a
//! mark and an explanation on one line, followed by keys. The mark `!` says that behaviour may change, `-` that it
//! needs no attention, and `=` that the converter reads the key. An explanation that begins with "Always on" also makes
//! `updateBrokerConfig` accept `true` for its keys.

/// Keys that share an explanation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Explanation {
    pub needs_attention: bool,
    pub is_converted: bool,
    pub text: &'static str,
}

pub(super) fn all() -> impl Iterator<Item = (&'static str, Explanation)> {
    let paragraphs =
        include_str!("keys.txt").split("\n\n").filter_map(|paragraph| paragraph.split_once('\n'));
    paragraphs.flat_map(|(heading, keys)| {
        let (needs_attention, is_converted) = (heading.starts_with('!'), heading.starts_with('='));
        let explanation = Explanation { needs_attention, is_converted, text: &heading[2..] };
        keys.split_whitespace().map(move |key| (key, explanation))
    })
}

pub(super) fn explain(key: &str) -> Option<Explanation> {
    all().find(|(known, _)| *known == key).map(|(_, explanation)| explanation)
}

pub(in crate::config) fn is_rocketmq_key(key: &str) -> bool {
    explain(key).is_some()
}

/// Returns whether the key is a switch for something that RaftMQ always does.
pub(in crate::config) fn is_always_on(key: &str) -> bool {
    explain(key).is_some_and(|explanation| explanation.text.starts_with("Always on"))
}

/// Returns the key that an unknown one is probably a misspelling of.
pub(super) fn nearest(key: &str) -> Option<&'static str> {
    let key = key.to_lowercase();
    let similar = all().filter(|(known, _)| known.len().abs_diff(key.len()) <= 2);
    let distances =
        similar.map(|(known, _)| (strsim::damerau_levenshtein(&key, &known.to_lowercase()), known));
    distances.min().filter(|(distance, _)| *distance <= 2).map(|(_, known)| known)
}
