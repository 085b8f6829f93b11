//! Fuzzes SQL-92 filters. The first input line is the expression, each further line a `name=value` property.
//! Every input must be rejected or evaluate deterministically, in bounded time.
#![no_main]

use libfuzzer_sys::fuzz_target;
use mq_protocol::sql::{Expression, MAX_BYTES, SqlError};

fuzz_target!(|input: &str| {
    let (condition, rest) = input.split_once('\n').unwrap_or((input, ""));
    let properties: Vec<(&str, &str)> = rest.lines().filter_map(|line| line.split_once('=')).take(16).collect();
    let property = |name: &str| properties.iter().find(|(key, _)| *key == name).map(|(_, value)| *value);
    match Expression::parse(condition) {
        Ok(expression) => {
            assert!(condition.len() <= MAX_BYTES && expression.text() == condition);
            let outcome = expression.evaluate(&property);
            assert_eq!(outcome, expression.evaluate(&property), "evaluation must be deterministic");
            assert_eq!(expression.matches(&property), outcome == Some(true));
            check_negation(condition, outcome, &property);
        }
        Err(SqlError::Limit { value, limit, .. }) => assert!(value > limit),
        Err(SqlError::Empty) => assert!(condition.len() <= MAX_BYTES),
        Err(SqlError::Syntax { at, .. }) => assert!(at <= condition.len()),
    }
});

/// Checks that NOT inverts a known result and preserves an unknown one.
fn check_negation<'p>(condition: &str, outcome: Option<bool>, property: &dyn Fn(&str) -> Option<&'p str>) {
    // A line comment would swallow the closing parenthesis.
    if condition.contains("--") {
        return;
    }
    match Expression::parse(&format!("NOT ({condition})")) {
        Ok(expression) => assert_eq!(expression.evaluate(property), outcome.map(|outcome| !outcome)),
        Err(SqlError::Limit { .. }) => {}
        Err(error) => panic!("failed to parse the negation of a valid expression: {error}"),
    }
}
