//! Checks that every response has a documented status code (`unexpected-response`), and that no request of a run is
//! denied (`denied`).

use super::Anomaly;
use crate::history::Operation;

/// Checks numeric RocketMQ codes. Other codes are the harness's names for transport errors.
pub fn check(operations: &[Operation]) -> Vec<Anomaly> {
    operations
        .iter()
        .filter_map(|op| op.cause.as_ref().map(|cause| (op, cause)))
        .filter(|(_, cause)| cause.is_denial() || cause.code.parse().is_ok_and(|code| !documented(code)))
        .map(|(op, cause)| {
            let name = if cause.is_denial() { "denied" } else { "unexpected-response" };
            let text = format!("{} returned {} {}", op.values.function(), cause.code, cause.msg);
            Anomaly::new(name, text, [op.invoked])
        })
        .collect()
}

/// Returns whether the protocol defines `code`, excluding 0 and client-only codes.
pub fn documented(code: i32) -> bool {
    use mq_protocol::v2::Code;
    code != 0 && code < 60_000 && Code::try_from(code).is_ok()
}

#[cfg(test)]
mod tests {
    use super::documented;

    #[test]
    fn only_codes_of_the_protocol_are_documented() {
        for code in [20_000, 40_013, 40_401, 42_900, 50_002, 50_400] {
            assert!(documented(code), "{code}");
        }
        for code in [0, 1, 20_001, 50_403, 60_000] {
            assert!(!documented(code), "{code}");
        }
    }
}
