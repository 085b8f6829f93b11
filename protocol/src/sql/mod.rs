//! SQL-92 conditions over the properties of a message.
//!
//! ```text
//! condition  = term { OR term }            term = factor { AND factor }        factor = NOT factor | predicate
//! predicate  = operand [ comparison operand | [NOT] BETWEEN operand AND operand | [NOT] IN ( text {, text} )
//!            | IS [NOT] NULL | [NOT] (CONTAINS | STARTSWITH | ENDSWITH) text ]
//! operand    = number | 'text' | TRUE | FALSE | NULL | property | ( condition ) | + operand | - operand
//! comparison = "=" | "<>" | "<" | "<=" | ">" | ">="
//! ```
//! Keywords are case-insensitive, property names case-sensitive. Comments are `-- …` and `/* … */`.
//!
//! Invariants:
//! - Logic is three-valued. Comparing a missing property or incompatible types is unknown, NOT of unknown is
//!   unknown, and only true matches. The result depends only on the expression and the properties.
//! - Properties are strings. Compared with a number, a numeric string is a number and any other is unknown.
//! - Untrusted input has bounded cost: [`MAX_BYTES`], [`MAX_DEPTH`], [`MAX_NODES`].

mod evaluate;
mod lexer;
mod parser;

#[cfg(test)]
mod tests;

/// Maximum length of an expression in bytes.
pub const MAX_BYTES: usize = 16 << 10;
/// Maximum nesting of parentheses, NOT and signs.
pub const MAX_DEPTH: usize = 64;
/// Maximum number of operands, operators and list elements.
pub const MAX_NODES: usize = 2_048;

/// An invalid expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SqlError {
    /// Only whitespace and comments.
    #[error("the expression is empty")]
    Empty,
    /// Larger than allowed.
    #[error("{what} is {value}, the limit is {limit}")]
    Limit {
        /// The limited quantity.
        what: &'static str,
        /// Its value.
        value: usize,
        /// The limit.
        limit: usize,
    },
    /// A syntax error.
    #[error("at byte {at}: {problem}")]
    Syntax {
        /// Zero-based byte offset.
        at: usize,
        /// Description of the error.
        problem: String,
    },
}

/// A parsed condition.
#[derive(Debug, Clone)]
pub struct Expression {
    text: String,
    root: Condition,
}

/// Expressions are equal if their source text is.
impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Expression {}

impl Expression {
    /// Parses a condition.
    pub fn parse(text: &str) -> Result<Self, SqlError> {
        if text.len() > MAX_BYTES {
            return Err(SqlError::Limit { what: "expression length", value: text.len(), limit: MAX_BYTES });
        }
        Ok(Self { text: text.to_owned(), root: parser::parse(text)? })
    }

    /// Returns the source text.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns whether a message matches; `property` looks up its properties by name.
    pub fn matches<'p>(&self, property: &dyn Fn(&str) -> Option<&'p str>) -> bool {
        self.evaluate(property) == Some(true)
    }

    /// Evaluates the expression; `None` means unknown.
    pub fn evaluate<'p>(&self, property: &dyn Fn(&str) -> Option<&'p str>) -> Option<bool> {
        evaluate::condition(&self.root, property)
    }
}

/// A node that evaluates to true, false or unknown.
#[derive(Debug, Clone, PartialEq)]
enum Condition {
    Constant(bool),
    /// A property that is itself "true" or "false".
    Property(String),
    Not(Box<Condition>),
    All(Vec<Condition>),
    Any(Vec<Condition>),
    Compare(Operand, Comparison, Operand),
    Between(Operand, Operand, Operand),
    In(Operand, Vec<String>),
    IsNull(Operand),
    Text(Operand, TextTest, String),
}

/// An operand of a predicate.
#[derive(Debug, Clone, PartialEq)]
enum Operand {
    Number(Number),
    Text(String),
    Null,
    Property(String),
    /// A property with a unary minus.
    Negated(String),
    Condition(Box<Condition>),
}

/// A number. Integers are kept exact.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Number {
    Integer(i64),
    Decimal(f64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TextTest {
    Contains,
    StartsWith,
    EndsWith,
}
