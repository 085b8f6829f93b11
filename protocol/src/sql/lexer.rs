//! Tokenizer for SQL-92 conditions.

use super::{Comparison, Number, SqlError};

/// A token and its byte offset.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Token {
    pub at: usize,
    pub kind: Kind,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Kind {
    Keyword(Keyword),
    Property(String),
    Number(Number),
    /// The magnitude of `i64::MIN`, which is valid only after a minus.
    MinMagnitude,
    Text(String),
    Compare(Comparison),
    Open,
    Close,
    Comma,
    Plus,
    Minus,
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keyword {
    And,
    Or,
    Not,
    Between,
    In,
    Is,
    Null,
    True,
    False,
    Contains,
    StartsWith,
    EndsWith,
}

const KEYWORDS: &[(&str, Keyword)] = &[
    ("AND", Keyword::And),
    ("OR", Keyword::Or),
    ("NOT", Keyword::Not),
    ("BETWEEN", Keyword::Between),
    ("IN", Keyword::In),
    ("IS", Keyword::Is),
    ("NULL", Keyword::Null),
    ("TRUE", Keyword::True),
    ("FALSE", Keyword::False),
    ("CONTAINS", Keyword::Contains),
    ("STARTSWITH", Keyword::StartsWith),
    ("ENDSWITH", Keyword::EndsWith),
];

pub(super) fn syntax(at: usize, problem: impl Into<String>) -> SqlError {
    SqlError::Syntax { at, problem: problem.into() }
}

/// Splits the input into tokens on demand.
pub(super) struct Lexer<'t> {
    text: &'t str,
    at: usize,
}

impl<'t> Lexer<'t> {
    pub(super) fn new(text: &'t str) -> Self {
        Self { text, at: 0 }
    }

    fn rest(&self) -> &'t str {
        &self.text[self.at..]
    }

    /// Returns the next token; keeps returning `End` at the end of the input.
    pub(super) fn next(&mut self) -> Result<Token, SqlError> {
        self.skip_trivia()?;
        let at = self.at;
        let Some(first) = self.rest().chars().next() else { return Ok(Token { at, kind: Kind::End }) };
        let second = self.rest().chars().nth(1);
        let kind = match first {
            '(' => self.take(1, Kind::Open),
            ')' => self.take(1, Kind::Close),
            ',' => self.take(1, Kind::Comma),
            '+' => self.take(1, Kind::Plus),
            '-' => self.take(1, Kind::Minus),
            '=' => self.take(1, Kind::Compare(Comparison::Equal)),
            '<' if second == Some('>') => self.take(2, Kind::Compare(Comparison::NotEqual)),
            '<' if second == Some('=') => self.take(2, Kind::Compare(Comparison::LessOrEqual)),
            '<' => self.take(1, Kind::Compare(Comparison::Less)),
            '>' if second == Some('=') => self.take(2, Kind::Compare(Comparison::GreaterOrEqual)),
            '>' => self.take(1, Kind::Compare(Comparison::Greater)),
            '\'' => self.quoted()?,
            '0'..='9' => self.number()?,
            '.' if second.is_some_and(|digit| digit.is_ascii_digit()) => self.number()?,
            'A'..='Z' | 'a'..='z' | '_' | '$' => self.word(),
            other => return Err(syntax(at, format!("unexpected character {other:?}"))),
        };
        Ok(Token { at, kind })
    }

    fn take(&mut self, bytes: usize, kind: Kind) -> Kind {
        self.at += bytes;
        kind
    }

    /// Skips whitespace and comments.
    fn skip_trivia(&mut self) -> Result<(), SqlError> {
        loop {
            let rest = self.rest();
            let blank = rest.len() - rest.trim_start().len();
            let rest = &rest[blank..];
            self.at += blank;
            if rest.starts_with("--") {
                self.at += rest.find('\n').unwrap_or(rest.len());
            } else if let Some(comment) = rest.strip_prefix("/*") {
                let end = comment.find("*/").ok_or_else(|| syntax(self.at, "unterminated comment"))?;
                self.at += end + 4;
            } else {
                return Ok(());
            }
        }
    }

    /// Reads a single-quoted string, in which `''` is an escaped quote.
    fn quoted(&mut self) -> Result<Kind, SqlError> {
        let start = self.at;
        let mut text = String::new();
        self.at += 1;
        loop {
            let rest = self.rest();
            let end = rest.find('\'').ok_or_else(|| syntax(start, "unterminated string"))?;
            text.push_str(&rest[..end]);
            self.at += end + 1;
            if !self.rest().starts_with('\'') {
                return Ok(Kind::Text(text));
            }
            text.push('\'');
            self.at += 1;
        }
    }

    fn digits(&mut self) {
        let rest = self.rest();
        self.at += rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    }

    fn number(&mut self) -> Result<Kind, SqlError> {
        let start = self.at;
        self.digits();
        let mut decimal = false;
        if self.rest().starts_with('.') {
            decimal = true;
            self.at += 1;
            self.digits();
        }
        let exponent = self.rest().strip_prefix(['e', 'E']).map(|tail| tail.trim_start_matches(['+', '-']));
        if exponent.is_some_and(|tail| tail.starts_with(|c: char| c.is_ascii_digit())) {
            decimal = true;
            self.at = self.text.len() - exponent.map_or(0, str::len);
            self.digits();
        }
        let text = &self.text[start..self.at];
        if !decimal && self.rest().starts_with(['l', 'L']) {
            self.at += 1;
        }
        if self.rest().starts_with(|c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '$' | '.')) {
            return Err(syntax(start, "invalid number or property name"));
        }
        let out_of_range = || syntax(start, format!("number {text} is out of range"));
        if decimal {
            let value = text.parse::<f64>().ok().filter(|value| value.is_finite());
            return Ok(Kind::Number(Number::Decimal(value.ok_or_else(out_of_range)?)));
        }
        if text.parse() == Ok(i64::MIN.unsigned_abs()) {
            return Ok(Kind::MinMagnitude);
        }
        Ok(Kind::Number(Number::Integer(text.parse().map_err(|_| out_of_range())?)))
    }

    fn word(&mut self) -> Kind {
        let rest = self.rest();
        let len =
            rest.find(|c: char| !(c.is_ascii_alphanumeric() || matches!(c, '_' | '$'))).unwrap_or(rest.len());
        let word = &rest[..len];
        self.at += len;
        let known = KEYWORDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word));
        known.map_or_else(|| Kind::Property(word.to_owned()), |(_, word)| Kind::Keyword(*word))
    }
}
