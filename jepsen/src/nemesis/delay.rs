//! Delays the packets between machines, in one direction or both.

use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::Nemesis;
use super::schedule::{ScheduledFault, Target};
use crate::cluster::Machines;
use crate::sys::delay::SlowLinks;

/// The shortest delay of a fault is this, doubled up to [`DOUBLINGS`] times.
const DELAY_MIN: Duration = Duration::from_millis(10);
/// Six give 640 ms, so that a round trip can outlast an election timeout.
const DOUBLINGS: u32 = 6;
const SITES: [u8; 3] = [1, 2, 3];

impl Nemesis {
    /// Slows the links of the machine of `node`, or all links.
    pub(super) async fn delay_links(
        &self,
        planned: ScheduledFault,
        node: &str,
        duration: Duration,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<()> {
        let switch = self.cluster.machines()?.switch();
        let site = if planned.target == Target::All { None } else { Some(Machines::site(node)?) };
        let links = links(site, random);
        let least = DELAY_MIN * 2u32.pow(random.random_range(0..=DOUBLINGS));
        let delay = least..=least.mul_f64(random.random_range(1.1..2.0));
        let names: Vec<String> = links.iter().map(|(from, to)| format!("{from}>{to}")).collect();
        self.record_fault(planned, node, "start", None, &format!("{delay:.0?} on {}", names.join(" ")));
        let slow = SlowLinks::start(&links, &delay, random.random())?;
        let (from, to) = links[0];
        let expected = if links.contains(&(to, from)) { 2 * least } else { least };
        let (round_trip, ()) = tokio::join!(switch.round_trip(from, to), tokio::time::sleep(duration));
        slow.stop().await?;
        let took_effect = round_trip.as_ref().is_ok_and(|time| *time >= expected);
        let detail = match round_trip {
            Ok(time) => format!("round trip {from}>{to} {time:.0?}, expected at least {expected:?}"),
            Err(problem) => format!("{problem:#}"),
        };
        self.record_fault(planned, node, "probe", Some(took_effect), &detail);
        self.record_fault(planned, node, "stop", None, "");
        Ok(())
    }
}

/// Returns all directed links, or those that leave `site`, reach it, or both.
fn links(site: Option<u8>, random: &mut ChaCha8Rng) -> Vec<(u8, u8)> {
    let (leaving, reaching) = [(true, true), (true, false), (false, true)][random.random_range(0..3)];
    let all = SITES.into_iter().flat_map(|from| SITES.map(|to| (from, to))).filter(|(from, to)| from != to);
    all.filter(|(from, to)| site.is_none_or(|site| (leaving && *from == site) || (reaching && *to == site)))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::generator::stream;

    #[test]
    fn a_site_is_slow_in_either_direction_or_both() {
        let mut random = stream(1, "links");
        let seen: BTreeSet<_> = (0..30).map(|_| links(Some(2), &mut random)).collect();
        let expected = [vec![(2, 1), (2, 3)], vec![(1, 2), (3, 2)], vec![(1, 2), (2, 1), (2, 3), (3, 2)]];
        assert_eq!(seen, expected.into());
        assert_eq!(links(None, &mut random).len(), 6);
    }
}
