//! Discovers the keys of a settings type from its `Deserialize` impl, so that there is no list to maintain.
//!
//! [`Probe`] acts as the deserializer. It follows a path of struct fields, records the shape that the type
//! requests at the end of the path, and fails. One run per field discovers the whole tree.

use std::cell::RefCell;
use std::rc::Rc;

use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, Visitor};

/// Nesting depth at which discovery stops.
const DEPTH_MAX: usize = 8;

/// The key of a setting that is not a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key {
    /// The enclosing tables, followed by the field name.
    pub path: Vec<String>,
    /// Whether the value is a string, in which case overrides are taken literally instead of parsed as TOML.
    pub text: bool,
}

impl Key {
    /// Returns the dotted key.
    #[must_use]
    pub fn dotted(&self) -> String {
        self.path.join(".")
    }

    /// Returns the name of the key's environment variable.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("{}{}", super::ENVIRONMENT_PREFIX, self.path.join("_").to_uppercase().replace('-', "_"))
    }
}

/// Returns all keys of `T`, excluding tables.
pub fn keys<T: DeserializeOwned>() -> Vec<Key> {
    let mut found = Vec::new();
    let mut pending: Vec<Vec<&'static str>> = vec![Vec::new()];
    while let Some(path) = pending.pop() {
        match shape_at::<T>(&path) {
            Shape::Struct(fields) if path.len() < DEPTH_MAX => {
                pending.extend(fields.iter().rev().map(|field| [&path[..], &[*field]].concat()));
            }
            shape => found.push(Key {
                path: path.iter().map(|part| (*part).to_owned()).collect(),
                text: matches!(shape, Shape::Text),
            }),
        }
    }
    found.retain(|key| !key.path.is_empty());
    found
}

#[derive(Debug, Clone, Copy)]
enum Shape {
    Struct(&'static [&'static str]),
    Text,
    Other,
}

/// Returns the shape that `T` expects at `path`.
fn shape_at<T: DeserializeOwned>(path: &[&'static str]) -> Shape {
    let shape = Rc::new(RefCell::new(Shape::Other));
    // Always fails, because the probe produces no values.
    let _ = T::deserialize(Probe { path, shape: shape.clone() });
    *shape.borrow()
}

struct Probe<'a> {
    path: &'a [&'static str],
    shape: Rc<RefCell<Shape>>,
}

impl Probe<'_> {
    fn record<V>(self, shape: Shape) -> Result<V, Stop> {
        if self.path.is_empty() {
            *self.shape.borrow_mut() = shape;
        }
        Err(Stop)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the probe has no values")]
struct Stop;

impl de::Error for Stop {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self
    }
}

macro_rules! record {
    ($shape:expr => $($name:ident)*) => {
        $(fn $name<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Stop> {
            self.record($shape)
        })*
    };
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Stop;

    record!(Shape::Text => deserialize_char deserialize_str deserialize_string deserialize_identifier);
    record!(Shape::Other => deserialize_any deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32
        deserialize_i64 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_f32
        deserialize_f64 deserialize_bytes deserialize_byte_buf deserialize_unit deserialize_seq deserialize_map
        deserialize_ignored_any deserialize_i128 deserialize_u128);

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, _: V) -> Result<V::Value, Stop> {
        self.record(Shape::Other)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, _: V) -> Result<V::Value, Stop> {
        self.record(Shape::Other)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        _: V,
    ) -> Result<V::Value, Stop> {
        self.record(Shape::Other)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Stop> {
        self.record(Shape::Text)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        match self.path {
            [] => self.record(Shape::Struct(fields)),
            [field, path @ ..] => {
                visitor.visit_map(OneField { field, rest: Probe { path, shape: self.shape } })
            }
        }
    }
}

struct OneField<'a> {
    field: &'static str,
    rest: Probe<'a>,
}

impl<'de> MapAccess<'de> for OneField<'_> {
    type Error = Stop;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Stop> {
        seed.deserialize(StrDeserializer::new(self.field)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Stop> {
        seed.deserialize(Probe { path: self.rest.path, shape: self.rest.shape.clone() })
    }
}
