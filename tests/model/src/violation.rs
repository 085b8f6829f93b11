//! The properties, and their violations.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    /// Every acknowledged message ends as processed, filtered out, one dead letter or a counted skip, and the reports agree.
    Balance,
    /// An ordered group sees each message group in send order.
    Order,
    /// Times agree with true time, and nothing is early.
    Time,
    /// Without faults, all that is due happens soon.
    Progress,
    /// `busy` names a limit that has been reached.
    Rejections,
    /// Space that nobody needs is freed.
    Space,
    /// An idle cluster appends nothing, and a request costs nothing for unrelated topics, groups and polls.
    Work,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub property: Property,
    pub text: String,
    /// The file and line of the check.
    pub source: &'static str,
}

pub type Checked<T = ()> = Result<T, Violation>;

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {} ({})", self.property, self.text, self.source)
    }
}

/// Creates a [`Violation`] of a property.
#[macro_export]
macro_rules! violation {
    ($property:ident, $($text:tt)+) => {
        $crate::Violation {
            property: $crate::Property::$property,
            text: format!($($text)+),
            source: concat!(file!(), ":", line!()),
        }
    };
}

/// Returns a [`Violation`] of a property unless a condition holds.
#[macro_export]
macro_rules! require {
    ($property:ident, $condition:expr, $($text:tt)+) => {
        if !$condition {
            return Err($crate::violation!($property, $($text)+));
        }
    };
}
