//! The UUID of a recovered or restored group: `<founding UUID>.<branch>.<generation>.<random>`.
//!
//! The founding UUID seeds the log's chain, so it must stay. A restore starts a branch, which is independent of all others.
//! Within a branch the generation orders forced recoveries. The random part separates two recoveries from the same
//! predecessor, neither of which supersedes the other.

use mq_runtime::random::Random;

use super::Origin;

fn parse(uuid: &str) -> (&str, &str, u32) {
    let mut parts = uuid.split('.');
    let (founding, branch) = (parts.next().unwrap_or_default(), parts.next().unwrap_or("0"));
    (founding, branch, parts.next().and_then(|text| text.parse().ok()).unwrap_or(0))
}

pub(super) fn successor(uuid: &str, origin: Origin, random: &Random) -> String {
    let (founding, branch, generation) = parse(uuid);
    let tag = || format!("{:08x}", random.u64() >> 32);
    match origin {
        Origin::Survivor => format!("{founding}.{branch}.{}.{}", generation.saturating_add(1), tag()),
        Origin::Backup => format!("{founding}.{}.0.{}", tag(), tag()),
    }
}

/// Returns whether the group with the UUID `new` replaced the one with `old` in one or more forced recoveries.
#[must_use]
pub fn supersedes(new: &str, old: &str) -> bool {
    let (new, old) = (parse(new), parse(old));
    (new.0, new.1) == (old.0, old.1) && new.2 > old.2
}

/// Returns whether only forced recoveries separate two groups, so that they must not both run.
pub(super) fn are_rivals(one: &str, other: &str) -> bool {
    let (left, right) = (parse(one), parse(other));
    one != other && (left.0, left.1) == (right.0, right.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_generation_of_the_same_branch_supersedes() {
        let random = Random::seeded(1);
        let recover = |uuid: &str| successor(uuid, Origin::Survivor, &random);
        let (first, other) = (random.uuid(), random.uuid());
        let (second, sibling) = (recover(&first), recover(&first));
        let (third, restored) = (recover(&second), successor(&first, Origin::Backup, &random));
        assert!(supersedes(&second, &first) && supersedes(&third, &first) && supersedes(&third, &second));
        assert!(supersedes(&recover(&restored), &restored));
        assert!([&first, &sibling, &third].iter().all(|uuid| are_rivals(&second, uuid)));
        assert!(![&second, &other, &restored, &String::new()].iter().any(|uuid| are_rivals(&second, uuid)));
        for old in [&second, &third, &sibling, &other, &restored, &String::new()] {
            assert!(!supersedes(&second, old), "{old}");
        }
        assert!(!supersedes(&restored, &first) && !supersedes(&recover(&restored), &first));
    }
}
