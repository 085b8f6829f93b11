use proptest::prelude::*;

use super::*;

fn lookup<'p>(properties: &'p [(&'p str, &'p str)]) -> impl Fn(&str) -> Option<&'p str> {
    |name| properties.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
}

fn outcome(text: &str, properties: &[(&str, &str)]) -> Option<bool> {
    let expression = Expression::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    let looked_up: Vec<_> = properties.to_vec();
    let property = lookup(&looked_up);
    expression.evaluate(&property)
}

#[test]
fn property_filters_follow_sql_92() {
    const T: Option<bool> = Some(true);
    const F: Option<bool> = Some(false);
    const U: Option<bool> = None;
    // Outcomes for `a` missing, "10", "3", "abc" and "".
    for (text, expected) in [
        ("a > 5", [U, T, F, U, U]),
        ("a <> 'x'", [U, T, T, T, T]),
        ("NOT (a > 5)", [U, F, T, U, U]),
        ("a IS NULL", [T, F, F, F, F]),
        ("a IS NOT NULL", [F, T, T, T, T]),
        ("a BETWEEN 1 AND 9", [U, F, T, U, U]),
        ("a NOT BETWEEN 1 AND 9", [U, T, F, U, U]),
        ("a IN ('x','y')", [U, F, F, F, F]),
        ("a IN ('abc', '3')", [U, F, T, T, F]),
        ("a NOT IN ('x','y')", [U, T, T, T, T]),
        ("a = 10", [U, T, F, U, U]),
        ("a = 10.0", [U, T, F, U, U]),
        ("a <= 3", [U, F, T, U, U]),
        ("3 >= a", [U, F, T, U, U]),
        ("a < 1e1", [U, F, T, U, U]),
        ("-a < -5", [U, T, F, U, U]),
        ("a > 5 OR TRUE", [T, T, T, T, T]),
        ("a > 5 AND FALSE", [F, F, F, F, F]),
        ("a > 5 AND TRUE", [U, T, F, U, U]),
        ("a > 5 OR b IS NULL AND a IS NOT NULL", [U, T, T, T, T]),
        ("a CONTAINS 'b' OR a STARTSWITH '1' OR a ENDSWITH '3'", [U, T, T, T, F]),
        ("a NOT CONTAINS 'b'", [U, T, T, F, T]),
    ] {
        let properties = [None, Some("10"), Some("3"), Some("abc"), Some("")];
        let outcomes = properties.map(|value| {
            let set: Vec<_> = value.map(|value| ("a", value)).into_iter().collect();
            outcome(text, &set)
        });
        assert_eq!(outcomes, expected, "{text}");
    }
}

#[test]
fn evaluates_compound_conditions() {
    let text = "price BETWEEN 10 AND 20 AND region = 'eu'";
    assert_eq!(outcome(text, &[("price", "15"), ("region", "eu")]), Some(true));
    assert_eq!(outcome(text, &[("price", "15"), ("region", "us")]), Some(false));
    assert_eq!(outcome(text, &[("price", "15")]), None);
    assert_eq!(outcome("TAGS = 'a' or tags is not null", &[("TAGS", "a")]), Some(true));
    assert_eq!(
        outcome("it = 'it''s' -- why\n and /* so */ ok", &[("it", "it's"), ("ok", "TRUE")]),
        Some(true)
    );
    assert_eq!(outcome("(a) = (5) AND (b = 1) = TRUE", &[("a", "5"), ("b", "1")]), Some(true));
    assert_eq!(outcome("a = b", &[("a", "x"), ("b", "x")]), Some(true));
    assert_eq!(outcome("a < b", &[("a", "9"), ("b", "10")]), Some(true), "as numbers");
    assert_eq!(outcome("a < b", &[("a", "x"), ("b", "y")]), None, "strings are unordered");
    assert_eq!(outcome("a = TRUE", &[("a", "yes")]), None);
}

#[test]
fn integers_compare_exactly() {
    assert_eq!(outcome("a = 9007199254740993", &[("a", "9007199254740992")]), Some(false));
    assert_eq!(outcome("a < 9007199254740993.5", &[("a", "9007199254740993")]), Some(true));
    assert_eq!(outcome("a = -9223372036854775808L", &[("a", "-9223372036854775808")]), Some(true));
    assert_eq!(outcome("a < 1e300 AND a > -1e300", &[("a", "9223372036854775807")]), Some(true));
    assert_eq!(outcome("a > -3.5", &[("a", "-3")]), Some(true));
    for text in ["NaN", "inf", " 5", "0x5", "5 "] {
        assert_eq!(outcome("a <= 1e300", &[("a", text)]), None, "{text:?} is not a number");
    }
}

#[test]
fn rejects_invalid_syntax() {
    for text in [
        "price >",
        "a = ",
        "= 5",
        "a 5",
        "a = 5)",
        "(a = 5",
        "a = 'x",
        "a /* b",
        "5",
        "'x'",
        "NULL",
        "a = NULL",
        "a <> NULL",
        "a > 'x'",
        "a > TRUE",
        "a BETWEEN 9 AND 1",
        "a BETWEEN 'x' AND 'y'",
        "a IN (1)",
        "a IN ()",
        "a IN 'x'",
        "5 IN ('5')",
        "a LIKE 'x'",
        "a NOT 5",
        "a # b",
        "a IS 5",
        "5a = 1",
        "a = 1.2.3",
        "a = 9223372036854775808",
        "a = 1e999",
        "-'x' = 1",
        "a = 5 b",
        "a AND",
        "NOT",
        "a CONTAINS b",
        "a = 1 = 1",
        "5 AND a",
        "a + 1 = 2",
        "ä = 1",
    ] {
        assert!(matches!(Expression::parse(text), Err(SqlError::Syntax { .. })), "{text}");
    }
    assert_eq!(Expression::parse(" /* */ -- x"), Err(SqlError::Empty));
}

#[test]
fn size_depth_and_number_of_terms_are_limited() {
    let limited = |text: &str| matches!(Expression::parse(text), Err(SqlError::Limit { .. }));
    assert!(limited(&format!("a = '{}'", "x".repeat(MAX_BYTES))));
    let nested = |depth: usize| format!("{}a = 1{}", "(".repeat(depth), ")".repeat(depth));
    Expression::parse(&nested(MAX_DEPTH)).expect("just deep enough");
    assert!(limited(&nested(MAX_DEPTH + 1)));
    assert!(limited(&format!("{} a", "NOT ".repeat(MAX_DEPTH + 1))));
    assert!(limited(&format!("{}1 = 1", "-".to_owned() + &"+".repeat(MAX_DEPTH + 1))));
    assert!(limited(&format!("a{}", " OR a".repeat(MAX_NODES))));
    // Parsing must not backtrack: visiting each level twice would take exponential time.
    let mixed = format!("{}a = 1{}", "(".repeat(MAX_DEPTH), " OR b = 2) AND c".repeat(MAX_DEPTH));
    Expression::parse(&mixed).expect("deep and mixed");
}

/// An expression and its independently computed result for [`PROPERTIES`].
type Sample = (String, Option<bool>);

const PROPERTIES: &[(&str, &str)] = &[("one", "1"), ("ten", "10"), ("word", "abc"), ("yes", "true")];

fn sample() -> impl Strategy<Value = Sample> {
    let known = |text: &'static str, outcome: Option<bool>| Just((text.to_owned(), outcome));
    let leaf = prop_oneof![
        known("one = 1", Some(true)),
        known("ten < 2.5", Some(false)),
        known("word > 1", None),
        known("gone = 'x'", None),
        known("gone IS NULL", Some(true)),
        known("word IN ('x', 'abc')", Some(true)),
        known("ten NOT BETWEEN 1 AND 9", Some(true)),
        known("word ENDSWITH 'b'", Some(false)),
        known("yes", Some(true)),
        known("FALSE", Some(false)),
    ];
    leaf.prop_recursive(6, 48, 3, |inner| {
        let not = |outcome: Option<bool>| outcome.map(|truth| !truth);
        let and = |l: Option<bool>, r: Option<bool>| match (l, r) {
            (Some(false), _) | (_, Some(false)) => Some(false),
            (Some(true), Some(true)) => Some(true),
            _ => None,
        };
        prop_oneof![
            inner.clone().prop_map(move |(text, outcome)| (format!("not ({text})"), not(outcome))),
            (inner.clone(), inner.clone())
                .prop_map(move |((l, lo), (r, ro))| (format!("({l}) And ({r})"), and(lo, ro))),
            (inner.clone(), inner)
                .prop_map(move |((l, lo), (r, ro))| (format!("({l}) or ({r})"), not(and(not(lo), not(ro))))),
        ]
    })
}

proptest! {
    #[test]
    fn parsing_never_panics(text in any::<String>()) {
        let _ = Expression::parse(&text);
    }

    #[test]
    fn random_tokens_never_panic(tokens in prop::collection::vec(prop::sample::select(vec![
        "a", "b", "5", "-", "+", "1.5", "'x'", "''", "(", ")", ",", "=", "<>", "<", ">=", "AND", "OR", "NOT", "IN",
        "BETWEEN", "IS", "NULL", "TRUE", "CONTAINS", "/*", "*/", "--", "\n", "9223372036854775808", "1e", "L",
    ]), 0..60)) {
        if let Ok(expression) = Expression::parse(&tokens.join(" ")) {
            let _ = expression.evaluate(&|name| (name == "a").then_some("7"));
        }
    }

    #[test]
    fn outcomes_follow_the_three_valued_rules((text, expected) in sample()) {
        prop_assert_eq!(outcome(&text, PROPERTIES), expected, "{}", text);
    }
}
