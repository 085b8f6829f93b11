//! Three-valued evaluation of a condition.

use std::cmp::Ordering;

use super::{Comparison, Condition, Number, Operand, TextTest};

/// Looks up a property by name.
type Lookup<'a, 'p> = &'a dyn Fn(&str) -> Option<&'p str>;

/// The value of an operand for one message.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Value<'v> {
    Number(Number),
    Text(&'v str),
    Bool(bool),
}

pub(super) fn condition(condition: &Condition, property: Lookup<'_, '_>) -> Option<bool> {
    match condition {
        Condition::Constant(boolean) => Some(*boolean),
        Condition::Property(name) => property(name).and_then(boolean),
        Condition::Not(inner) => self::condition(inner, property).map(|boolean| !boolean),
        Condition::All(all) => junction(all, property, false),
        Condition::Any(any) => junction(any, property, true),
        Condition::Compare(left, comparison, right) => {
            compare(value(left, property)?, *comparison, value(right, property)?)
        }
        Condition::Between(operand, low, high) => {
            let at =
                |bound, comparison| compare(value(operand, property)?, comparison, value(bound, property)?);
            and(at(low, Comparison::GreaterOrEqual), at(high, Comparison::LessOrEqual))
        }
        Condition::In(operand, texts) => match value(operand, property)? {
            Value::Text(text) => Some(texts.iter().any(|wanted| wanted == text)),
            _ => None,
        },
        Condition::IsNull(operand) => Some(value(operand, property).is_none()),
        Condition::Text(operand, test, wanted) => match value(operand, property)? {
            Value::Text(text) => Some(match test {
                TextTest::Contains => text.contains(wanted.as_str()),
                TextTest::StartsWith => text.starts_with(wanted.as_str()),
                TextTest::EndsWith => text.ends_with(wanted.as_str()),
            }),
            _ => None,
        },
    }
}

fn and(left: Option<bool>, right: Option<bool>) -> Option<bool> {
    match (left, right) {
        (Some(false), _) | (_, Some(false)) => Some(false),
        (Some(true), Some(true)) => Some(true),
        _ => None,
    }
}

/// Evaluates an OR (`short_circuit` is true) or an AND (false).
fn junction(conditions: &[Condition], property: Lookup<'_, '_>, short_circuit: bool) -> Option<bool> {
    let mut outcome = Some(!short_circuit);
    for inner in conditions {
        match condition(inner, property) {
            Some(boolean) if boolean == short_circuit => return Some(short_circuit),
            Some(_) => {}
            None => outcome = None,
        }
    }
    outcome
}

fn value<'v, 'p: 'v>(operand: &'v Operand, property: Lookup<'_, 'p>) -> Option<Value<'v>> {
    match operand {
        Operand::Number(number) => Some(Value::Number(*number)),
        Operand::Text(text) => Some(Value::Text(text)),
        Operand::Null => None,
        Operand::Property(name) => property(name).map(Value::Text),
        Operand::Negated(name) => property(name).and_then(number).map(|number| {
            Value::Number(match number {
                Number::Integer(value) => {
                    value.checked_neg().map_or(Number::Decimal(-(value as f64)), Number::Integer)
                }
                Number::Decimal(value) => Number::Decimal(-value),
            })
        }),
        Operand::Condition(inner) => condition(inner, property).map(Value::Bool),
    }
}

/// Parses digits with an optional sign, point and exponent. Rejects `NaN`, `inf` and whitespace.
fn number(text: &str) -> Option<Number> {
    if let Ok(integer) = text.parse::<i64>() {
        return Some(Number::Integer(integer));
    }
    let plain = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E'));
    let decimal = text.parse::<f64>().ok().filter(|value| plain && value.is_finite());
    decimal.map(Number::Decimal)
}

fn boolean(text: &str) -> Option<bool> {
    match text {
        _ if text.eq_ignore_ascii_case("true") => Some(true),
        _ if text.eq_ignore_ascii_case("false") => Some(false),
        _ => None,
    }
}

fn compare(left: Value<'_>, comparison: Comparison, right: Value<'_>) -> Option<bool> {
    let equality = matches!(comparison, Comparison::Equal | Comparison::NotEqual);
    let ordering = match (left, right) {
        (Value::Text(left), Value::Text(right)) if equality => left.cmp(right),
        (Value::Text(left), Value::Text(right)) => order(number(left)?, number(right)?)?,
        (Value::Text(text), Value::Number(right)) => order(number(text)?, right)?,
        (Value::Number(left), Value::Text(text)) => order(left, number(text)?)?,
        (Value::Number(left), Value::Number(right)) => order(left, right)?,
        (Value::Bool(left), Value::Bool(right)) => left.cmp(&right),
        (Value::Bool(left), Value::Text(text)) => left.cmp(&boolean(text)?),
        (Value::Text(text), Value::Bool(right)) => boolean(text)?.cmp(&right),
        (Value::Bool(_), Value::Number(_)) | (Value::Number(_), Value::Bool(_)) => return None,
    };
    Some(match comparison {
        Comparison::Equal => ordering.is_eq(),
        Comparison::NotEqual => ordering.is_ne(),
        Comparison::Less => ordering.is_lt(),
        Comparison::LessOrEqual => ordering.is_le(),
        Comparison::Greater => ordering.is_gt(),
        Comparison::GreaterOrEqual => ordering.is_ge(),
    })
}

/// Compares two numbers exactly, even if an `f64` cannot represent the integer.
pub(super) fn order(left: Number, right: Number) -> Option<Ordering> {
    match (left, right) {
        (Number::Integer(left), Number::Integer(right)) => Some(left.cmp(&right)),
        (Number::Decimal(left), Number::Decimal(right)) => left.partial_cmp(&right),
        (Number::Integer(left), Number::Decimal(right)) => Some(cmp_integer_to_decimal(left, right)),
        (Number::Decimal(left), Number::Integer(right)) => {
            Some(cmp_integer_to_decimal(right, left).reverse())
        }
    }
}

/// Compares an integer with a finite `decimal`.
fn cmp_integer_to_decimal(integer: i64, decimal: f64) -> Ordering {
    // The first value above every i64; exact as an f64.
    const TWO_POW_63: f64 = 9_223_372_036_854_775_808.0;
    if decimal >= TWO_POW_63 {
        return Ordering::Less;
    }
    if decimal < -TWO_POW_63 {
        return Ordering::Greater;
    }
    let integral = decimal.trunc();
    let fraction = decimal - integral;
    // In range, so the cast is exact.
    integer.cmp(&(integral as i64)).then_with(|| 0.0_f64.total_cmp(&(fraction + 0.0)))
}
