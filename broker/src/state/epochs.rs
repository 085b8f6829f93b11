//! Recovery epochs, which keep the log indexes and physical offsets that clients see unique.
//!
//! A restore, forced recovery or accepted data loss reuses the indexes and offsets of the lost entries. It therefore starts an
//! epoch, and clients see *public* numbers: the real ones plus the shift of their epoch. The log and the state hold only
//! real numbers.
//!
//! ```text
//! shift   bits 52 to 62: number of the epoch | bits 44 to 50 and 0 to 41: random        0 before the first recovery
//! ```
//!
//! An epoch is stored as the row of a deleted subscription group, `rmq_sys_recovery.<first index>.<seed>`. Every release
//! keeps that row for good and shows it to no client, so epochs need no feature level.

use std::sync::Arc;

use arc_swap::ArcSwap;
use mq_protocol::cluster::SubscriptionGroupCommand;
use mq_protocol::cluster::subscription_group_command::Action;
use mq_protocol::command;
use mq_store::{EncodedItem, LogIndex, LogOffset};
use prost::Message;

use super::catalog::SubscriptionGroup;
use super::view::StateView;

/// No request can create a group with this prefix.
const MARKER_PREFIX: &str = "rmq_sys_recovery.";
const NUMBER_AT: u32 = 52;
/// Keeps public offsets positive as a Java `long`. Later epochs differ only in their random bits.
const NUMBER_MAX: u64 = 2_046;
/// The low bits of a public index that a remoting transaction carries.
pub(crate) const SHORT_INDEX_BITS: u32 = 44;
/// These separate two recoveries from the same data. The gap keeps the sign bit of a short index clear.
const RANDOM_BITS: u64 = ((1 << (NUMBER_AT - 1)) - 1) & !(0b11 << (SHORT_INDEX_BITS - 2));

/// Returns the commands of the log entry at `index` that starts an epoch.
pub(super) fn marker(index: LogIndex, seed: u64) -> Vec<EncodedItem> {
    let item = |action: Action| {
        let command = SubscriptionGroupCommand {
            action: action.into(),
            name: format!("{MARKER_PREFIX}{}.{seed}", index.0),
            consume_enabled: Some(false),
            ..SubscriptionGroupCommand::default()
        };
        EncodedItem::new(command::SUBSCRIPTION_GROUP, 0, command::VERSION, &[&command.encode_to_vec()])
    };
    vec![item(Action::Create), item(Action::Delete)]
}

fn parse_marker(group: &SubscriptionGroup) -> Option<(u64, u64)> {
    let name = group.name.strip_prefix(MARKER_PREFIX).filter(|_| !group.consume_enabled)?;
    let (index, seed) = name.split_once('.')?;
    index.parse().ok().zip(seed.parse().ok())
}

pub(super) fn is_marker(group: &SubscriptionGroup) -> bool {
    parse_marker(group).is_some()
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Epoch {
    pub first_index: u64,
    pub first_offset: u64,
    pub shift: u64,
}

/// The epochs of a broker group, oldest first. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Epochs(Arc<ArcSwap<Vec<Epoch>>>);

impl Default for Epochs {
    fn default() -> Self {
        Self(Arc::new(ArcSwap::from_pointee(vec![Epoch::default()])))
    }
}

impl StateView {
    /// Returns the recovery epochs. A leader knows all of them, and a follower those of the entries that it has applied.
    pub(crate) fn epochs(&self) -> Epochs {
        self.shared().records.epochs.clone()
    }

    /// Returns the epoch of the last recovery.
    pub(crate) fn recovery(&self) -> Option<Epoch> {
        self.epochs().last_recovery()
    }
}

impl Epochs {
    pub(super) fn last_recovery(&self) -> Option<Epoch> {
        self.0.load()[1..].last().copied()
    }

    /// Starts an epoch if the deleted group is a marker. Markers must arrive in log order.
    pub(super) fn observe(&self, deleted: &SubscriptionGroup) {
        if let Some((index, seed)) = parse_marker(deleted) {
            self.start(index, deleted.created_at.0, seed);
        }
    }

    fn start(&self, first_index: u64, first_offset: u64, seed: u64) {
        let mut epochs = self.0.load().to_vec();
        let shift = ((epochs.len() as u64).min(NUMBER_MAX) << NUMBER_AT) | (seed & RANDOM_BITS);
        epochs.push(Epoch { first_index, first_offset, shift });
        self.0.store(Arc::new(epochs));
    }

    /// Returns the number by which clients know a log index.
    pub(crate) fn public_index(&self, index: u64) -> u64 {
        self.public(index, |epoch| epoch.first_index)
    }

    /// Returns the number by which clients know a physical offset.
    pub(crate) fn public_offset(&self, offset: LogOffset) -> u64 {
        self.public(offset.0, |epoch| epoch.first_offset)
    }

    /// Reverses [`Self::public_index`]. A lost entry gives `None`, or an index beyond the end of the log.
    pub(crate) fn index(&self, public: u64) -> Option<u64> {
        self.real(public, |epoch| epoch.first_index)
    }

    /// Reverses [`Self::public_offset`]. A lost item gives `None`, or an offset beyond the end of the log.
    pub(crate) fn offset(&self, public: u64) -> Option<LogOffset> {
        self.real(public, |epoch| epoch.first_offset).map(LogOffset)
    }

    /// Like [`Self::offset`] for a position between items, which may also be the end of an epoch.
    pub(crate) fn position(&self, public: u64) -> Option<LogOffset> {
        self.offset(public).or_else(|| Some(LogOffset(self.offset(public.checked_sub(1)?)?.0 + 1)))
    }

    /// Returns the index and offset of an item from the low [`SHORT_INDEX_BITS`] of its public index and its public offset.
    pub(crate) fn item(&self, short_index: u64, public_offset: u64) -> Option<(u64, LogOffset)> {
        let offset = self.offset(public_offset)?;
        Some((short_index.wrapping_sub(public_offset - offset.0) % (1 << SHORT_INDEX_BITS), offset))
    }

    fn public(&self, real: u64, first: impl Fn(&Epoch) -> u64) -> u64 {
        let epochs = self.0.load();
        real.saturating_add(epochs.iter().rfind(|epoch| first(epoch) <= real).map_or(0, |epoch| epoch.shift))
    }

    fn real(&self, public: u64, first: impl Fn(&Epoch) -> u64) -> Option<u64> {
        let epochs = self.0.load();
        epochs.iter().enumerate().find_map(|(at, epoch)| {
            let real = public.checked_sub(epoch.shift)?;
            (first(epoch) <= real && epochs.get(at + 1).is_none_or(|next| real < first(next))).then_some(real)
        })
    }
}

#[cfg(test)]
mod tests {
    use mq_runtime::random::Random;

    use super::*;

    /// Returns a history whose recoveries are at the indexes 10, 20 and so on, with entries of 100 bytes.
    fn history(seeds: &[u64]) -> Epochs {
        let epochs = Epochs::default();
        (1..).zip(seeds).for_each(|(number, seed)| epochs.start(number * 10, number * 1_000, *seed));
        epochs
    }

    #[test]
    fn public_numbers_are_stable() {
        let epochs = history(&[u64::MAX << 8, 0x500]);
        let expected = [9, 0x0017_F3FF_FFFF_FF0A, 0x0020_0000_0000_0514];
        assert_eq!([9, 10, 20].map(|index| epochs.public_index(index)), expected);
    }

    #[test]
    fn public_numbers_round_trip_and_are_positive_in_java() {
        let random = Random::seeded(1);
        let epochs = history(&Vec::from_iter((0..NUMBER_MAX + 10).map(|_| random.u64())));
        for index in (0..(NUMBER_MAX + 20) * 10).step_by(19) {
            let offset = LogOffset(index * 100);
            let (public_index, public_offset) = (epochs.public_index(index), epochs.public_offset(offset));
            let short = public_index % (1 << SHORT_INDEX_BITS);
            assert_eq!(epochs.index(public_index), Some(index));
            assert_eq!(epochs.item(short, public_offset), Some((index, offset)));
            assert!(public_offset < 1 << 63 && short < 1 << (SHORT_INDEX_BITS - 1));
        }
    }

    #[test]
    fn a_number_resolves_only_in_the_shared_part_of_two_histories() {
        let random = Random::seeded(2);
        let [a, b, c] = [(); 3].map(|()| random.u64());
        let histories: [&[u64]; 5] = [&[], &[a], &[b], &[a, b], &[a, c]];
        for (issuer, reader) in histories.iter().flat_map(|one| histories.map(|other| (*one, other))) {
            let common = issuer.iter().zip(reader).take_while(|(one, other)| one == other).count() as u64;
            for index in 0..40 {
                let found = history(reader).index(history(issuer).public_index(index));
                let is_shared = issuer == reader || index < (common + 1) * 10;
                assert_eq!(found.filter(|found| *found < 1 << 32), is_shared.then_some(index));
            }
        }
    }

    #[test]
    fn the_end_of_an_epoch_is_a_position_but_no_item() {
        let epochs = history(&[7]);
        assert_eq!((epochs.offset(1_000), epochs.position(1_000)), (None, Some(LogOffset(1_000))));
        assert_eq!(epochs.position(1_001), None);
    }

    #[test]
    fn clients_cannot_name_a_marker() {
        assert!(mq_protocol::names::group(&format!("{MARKER_PREFIX}1.1")).is_err());
    }
}
