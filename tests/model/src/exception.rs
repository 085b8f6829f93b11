//! What the model accepts although a user might not expect it.

macro_rules! exceptions {
    ($($name:ident = $text:literal;)+) => {
        /// An exception to a property. `docs/guarantees.md` states each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Exception {
            $(#[doc = $text] $name,)+
        }

        #[cfg(test)]
        const STATEMENTS: &[&str] = &[$($text),+];
    };
}

exceptions! {
    DeletedUnread = "deletes old messages whether or not they were consumed";
    DroppedCommit = "can be dropped in a failover or an overload";
    StaleCommit = "one-way commit is ignored while it could be from before";
    UnseenAttempt = "An attempt counts even if the application never saw the message";
    RepeatedSendBack = "The broker stores a [repeated send-back]";
    UncountedSeek = "a seek past older messages is not counted";
    Unsubscribed = "Broadcasting consumers have no subscription";
    SecondConsumer = "If two consumers read one queue at once";
    CommitAfterRewind = "After a rewind, a lite pull consumer's repeated commit";
    OldStaleCommit = "[can be taken for a new one]";
    RepeatedSend = "is not recognized on another connection";
    Reordered = "The [changes that break order]";
    ExpiredTransaction = "The message of an expired transaction is never delivered";
    SlowClockInTie = "If a leader restarts while the third voter is down, a clock that is behind";
    LeftAfterDeletion = "A deleted name keeps a few rows";
    SpaceBehindUnread = "keeps the rest of its own queue";
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_guarantees_state_every_exception() {
        let page = Vec::from_iter(include_str!("../../../docs/guarantees.md").split_whitespace()).join(" ");
        let missing = Vec::from_iter(super::STATEMENTS.iter().filter(|text| !page.contains(**text)));
        assert!(missing.is_empty(), "{missing:?}");
    }
}
