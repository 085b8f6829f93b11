//! Recursive-descent parser for SQL-92 conditions.

use super::lexer::{Keyword, Kind, Lexer, Token, syntax};
use super::{Comparison, Condition, MAX_DEPTH, MAX_NODES, Number, Operand, SqlError, TextTest, evaluate};

pub(super) fn parse(text: &str) -> Result<Condition, SqlError> {
    let mut lexer = Lexer::new(text);
    let token = lexer.next()?;
    if token.kind == Kind::End {
        return Err(SqlError::Empty);
    }
    let mut parser = Parser { lexer, token, depth: 0, nodes: 0 };
    let condition = parser.disjunction()?.condition()?;
    match parser.token.kind {
        Kind::End => Ok(condition),
        _ => Err(parser.unexpected("the end of the expression")),
    }
}

struct Parser<'t> {
    lexer: Lexer<'t>,
    /// The next token.
    token: Token,
    depth: usize,
    nodes: usize,
}

/// A parsed operand or condition and its byte offset.
struct Parsed {
    operand: Operand,
    at: usize,
}

impl Parsed {
    fn new(condition: Condition, at: usize) -> Self {
        Self { operand: Operand::Condition(Box::new(condition)), at }
    }

    fn condition(self) -> Result<Condition, SqlError> {
        match self.operand {
            Operand::Condition(condition) => Ok(*condition),
            Operand::Property(name) => Ok(Condition::Property(name)),
            _ => Err(syntax(self.at, "expected a condition, found a value")),
        }
    }
}

impl Parser<'_> {
    fn advance(&mut self) -> Result<Token, SqlError> {
        let next = self.lexer.next()?;
        Ok(std::mem::replace(&mut self.token, next))
    }

    fn eat(&mut self, kind: &Kind) -> Result<bool, SqlError> {
        let matched = self.token.kind == *kind;
        if matched {
            self.advance()?;
        }
        Ok(matched)
    }

    fn eat_keyword(&mut self, word: Keyword) -> Result<bool, SqlError> {
        self.eat(&Kind::Keyword(word))
    }

    fn expect(&mut self, kind: &Kind, what: &str) -> Result<(), SqlError> {
        if self.eat(kind)? { Ok(()) } else { Err(self.unexpected(what)) }
    }

    fn unexpected(&self, expected: &str) -> SqlError {
        let found = match &self.token.kind {
            Kind::End => "the end".to_owned(),
            Kind::Property(name) => format!("{name:?}"),
            Kind::Text(_) => "a string".to_owned(),
            Kind::Number(_) | Kind::MinMagnitude => "a number".to_owned(),
            Kind::Keyword(word) => format!("{word:?}").to_uppercase(),
            Kind::Compare(_) => "a comparison".to_owned(),
            Kind::Open => "`(`".to_owned(),
            Kind::Close => "`)`".to_owned(),
            Kind::Comma => "`,`".to_owned(),
            Kind::Plus => "`+`".to_owned(),
            Kind::Minus => "`-`".to_owned(),
        };
        syntax(self.token.at, format!("expected {expected}, found {found}"))
    }

    fn node(&mut self) -> Result<(), SqlError> {
        self.nodes += 1;
        if self.nodes <= MAX_NODES {
            return Ok(());
        }
        Err(SqlError::Limit { what: "number of operands and operators", value: self.nodes, limit: MAX_NODES })
    }

    fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Result<T, SqlError>) -> Result<T, SqlError> {
        self.node()?;
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(SqlError::Limit { what: "nesting", value: self.depth, limit: MAX_DEPTH });
        }
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    /// Parses terms joined by OR. A single term may still be a plain value.
    fn disjunction(&mut self) -> Result<Parsed, SqlError> {
        let first = self.conjunction()?;
        if self.token.kind != Kind::Keyword(Keyword::Or) {
            return Ok(first);
        }
        let at = first.at;
        let mut terms = vec![first.condition()?];
        while self.eat_keyword(Keyword::Or)? {
            terms.push(self.conjunction()?.condition()?);
        }
        Ok(Parsed::new(Condition::Any(terms), at))
    }

    fn conjunction(&mut self) -> Result<Parsed, SqlError> {
        let first = self.factor()?;
        if self.token.kind != Kind::Keyword(Keyword::And) {
            return Ok(first);
        }
        let at = first.at;
        let mut factors = vec![first.condition()?];
        while self.eat_keyword(Keyword::And)? {
            factors.push(self.factor()?.condition()?);
        }
        Ok(Parsed::new(Condition::All(factors), at))
    }

    fn factor(&mut self) -> Result<Parsed, SqlError> {
        let at = self.token.at;
        if self.eat_keyword(Keyword::Not)? {
            let inner = self.nested(Self::factor)?.condition()?;
            return Ok(Parsed::new(Condition::Not(Box::new(inner)), at));
        }
        self.predicate()
    }

    fn predicate(&mut self) -> Result<Parsed, SqlError> {
        let at = self.token.at;
        let left = self.operand()?;
        if let Kind::Compare(comparison) = self.token.kind {
            self.advance()?;
            let right_at = self.token.at;
            let right = self.operand()?;
            comparable(&left, comparison, at)?;
            comparable(&right, comparison, right_at)?;
            return Ok(Parsed::new(Condition::Compare(left, comparison, right), at));
        }
        if self.eat_keyword(Keyword::Is)? {
            let not = self.eat_keyword(Keyword::Not)?;
            self.expect(&Kind::Keyword(Keyword::Null), "NULL")?;
            return Ok(Parsed::new(negated(not, Condition::IsNull(left)), at));
        }
        let not = self.eat_keyword(Keyword::Not)?;
        let test = match self.token.kind {
            Kind::Keyword(Keyword::Between) => {
                return Ok(Parsed::new(negated(not, self.between(left, at)?), at));
            }
            Kind::Keyword(Keyword::In) => return Ok(Parsed::new(negated(not, self.list(left, at)?), at)),
            Kind::Keyword(Keyword::Contains) => TextTest::Contains,
            Kind::Keyword(Keyword::StartsWith) => TextTest::StartsWith,
            Kind::Keyword(Keyword::EndsWith) => TextTest::EndsWith,
            _ if not => return Err(self.unexpected("BETWEEN, IN, CONTAINS, STARTSWITH or ENDSWITH")),
            _ => return Ok(Parsed { operand: left, at }),
        };
        self.advance()?;
        self.node()?;
        let test = Condition::Text(property_only(left, at)?, test, self.text()?);
        Ok(Parsed::new(negated(not, test), at))
    }

    fn between(&mut self, left: Operand, at: usize) -> Result<Condition, SqlError> {
        self.advance()?;
        let low_at = self.token.at;
        let low = self.operand()?;
        self.expect(&Kind::Keyword(Keyword::And), "AND")?;
        let high_at = self.token.at;
        let high = self.operand()?;
        for (operand, at) in [(&left, at), (&low, low_at), (&high, high_at)] {
            comparable(operand, Comparison::LessOrEqual, at)?;
        }
        if let (Operand::Number(low), Operand::Number(high)) = (&low, &high)
            && evaluate::order(*low, *high) == Some(std::cmp::Ordering::Greater)
        {
            return Err(syntax(low_at, "the lower bound of BETWEEN exceeds the upper bound"));
        }
        Ok(Condition::Between(left, low, high))
    }

    fn list(&mut self, left: Operand, at: usize) -> Result<Condition, SqlError> {
        self.advance()?;
        self.expect(&Kind::Open, "`(`")?;
        let mut texts = Vec::new();
        loop {
            self.node()?;
            texts.push(self.text()?);
            if !self.eat(&Kind::Comma)? {
                break;
            }
        }
        self.expect(&Kind::Close, "`)`")?;
        Ok(Condition::In(property_only(left, at)?, texts))
    }

    fn text(&mut self) -> Result<String, SqlError> {
        let Kind::Text(text) = &mut self.token.kind else {
            return Err(self.unexpected("a single-quoted string"));
        };
        let text = std::mem::take(text);
        self.advance()?;
        Ok(text)
    }

    fn operand(&mut self) -> Result<Operand, SqlError> {
        self.node()?;
        if !matches!(
            self.token.kind,
            Kind::Number(_)
                | Kind::Text(_)
                | Kind::Property(_)
                | Kind::Open
                | Kind::Plus
                | Kind::Minus
                | Kind::Keyword(Keyword::True | Keyword::False | Keyword::Null)
        ) {
            return Err(self.unexpected("a property or a value"));
        }
        let token = self.advance()?;
        Ok(match token.kind {
            Kind::Number(number) => Operand::Number(number),
            Kind::Text(text) => Operand::Text(text),
            Kind::Property(name) => Operand::Property(name),
            Kind::Keyword(Keyword::Null) => Operand::Null,
            Kind::Keyword(word) => Operand::Condition(Box::new(Condition::Constant(word == Keyword::True))),
            Kind::Plus | Kind::Minus => return self.signed(token.kind == Kind::Minus),
            _ => {
                // A value in parentheses stays a value.
                let inner = self.nested(Self::disjunction)?;
                self.expect(&Kind::Close, "`)`")?;
                inner.operand
            }
        })
    }

    fn signed(&mut self, minus: bool) -> Result<Operand, SqlError> {
        if self.token.kind == Kind::MinMagnitude && minus {
            self.advance()?;
            return Ok(Operand::Number(Number::Integer(i64::MIN)));
        }
        let at = self.token.at;
        let operand = self.nested(Self::operand)?;
        match (operand, minus) {
            (Operand::Number(Number::Integer(value)), true) => value
                .checked_neg()
                .map(|value| Operand::Number(Number::Integer(value)))
                .ok_or_else(|| syntax(at, "number is out of range")),
            (Operand::Number(Number::Decimal(value)), true) => Ok(Operand::Number(Number::Decimal(-value))),
            (Operand::Property(name), true) => Ok(Operand::Negated(name)),
            (Operand::Negated(name), true) => Ok(Operand::Property(name)),
            (operand @ (Operand::Number(_) | Operand::Property(_) | Operand::Negated(_)), false) => {
                Ok(operand)
            }
            _ => Err(syntax(at, "expected a number or property after the sign")),
        }
    }
}

fn negated(not: bool, condition: Condition) -> Condition {
    if not { Condition::Not(Box::new(condition)) } else { condition }
}

/// Rejects literals that are meaningless in this kind of comparison.
fn comparable(operand: &Operand, comparison: Comparison, at: usize) -> Result<(), SqlError> {
    let equality = matches!(comparison, Comparison::Equal | Comparison::NotEqual);
    match operand {
        Operand::Null => Err(syntax(at, "NULL cannot be compared; use IS NULL")),
        Operand::Text(_) if !equality => Err(syntax(at, "strings support only = and <>")),
        Operand::Condition(_) if !equality => Err(syntax(at, "conditions support only = and <>")),
        _ => Ok(()),
    }
}

fn property_only(operand: Operand, at: usize) -> Result<Operand, SqlError> {
    match operand {
        Operand::Property(_) => Ok(operand),
        _ => Err(syntax(at, "expected a property on the left")),
    }
}
