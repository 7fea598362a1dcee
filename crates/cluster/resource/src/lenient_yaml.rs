//! A lenient YAML deserializer. The target type decides whether `Off` is a string, `"25"` a number
//! or `maxseconds` a field name. Errors give the field, the line and the expected value.

use std::fmt::Display;

use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};

use crate::yaml_tree::{ScalarValue, Value, YamlNode, is_same_word};

/// Case-insensitive words for true and false, all valid in YAML 1.1.
const YAML_TRUE_WORDS: [&str; 4] = ["true", "yes", "on", "y"];
const YAML_FALSE_WORDS: [&str; 4] = ["false", "no", "off", "n"];
/// Names of the enum variants that a YAML `true` is read as, since template tools write booleans
/// for `On` and `Off`.
const VARIANTS_MEANING_TRUE: [&str; 2] = ["On", "Enabled"];
const VARIANTS_MEANING_FALSE: [&str; 2] = ["Off", "Disabled"];

/// Typographic quotation marks.
const TYPOGRAPHIC_QUOTES: &[char] = &['“', '”', '„', '‟', '‘', '’', '‚', '‛', '«', '»'];

/// Name of the `verifiers` field. Users may put a password there by mistake, so errors must not
/// quote its value.
const VERIFIERS_FIELD: &str = "verifiers";
/// Common field names for a password, in lowercase letters only.
const PASSWORD_FIELD_NAMES: [&str; 6] = [
    "password",
    "passwd",
    "pass",
    "secret",
    "clientsecret",
    "previouspassword",
];

/// A value that is invalid for its field.
#[derive(Debug)]
pub(crate) struct Wrong {
    /// The field's path, such as `inbound.targets[0].port`. Empty for the root.
    pub field: String,
    /// The error and how to fix it.
    pub text: String,
}

impl Wrong {
    fn new(text: impl Into<String>) -> Wrong {
        Wrong {
            field: String::new(),
            text: text.into(),
        }
    }

    /// Creates the error for a duplicate field, possibly spelled differently.
    pub fn for_duplicate_field(field: &str) -> Wrong {
        Wrong::new("duplicate field; remove one of the two").with_parent_path(field)
    }

    fn with_parent_path(mut self, part: &str) -> Wrong {
        self.field = match self.field.as_str() {
            "" => part.to_owned(),
            field if field.starts_with('[') => format!("{part}{field}"),
            field => format!("{part}.{field}"),
        };
        self
    }
}

impl Display for Wrong {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Wrong {}

impl de::Error for Wrong {
    fn custom<T: Display>(text: T) -> Wrong {
        Wrong::new(text.to_string())
    }

    fn duplicate_field(field: &'static str) -> Wrong {
        Wrong::for_duplicate_field(field)
    }
}

/// Deserializes a typed value from a YAML node.
pub(crate) fn deserialize_lenient<T: DeserializeOwned>(node: &YamlNode) -> Result<T, Wrong> {
    T::deserialize(LenientDeserializer(node))
}

/// Resolves a key to one of `fields`, ignoring case and punctuation.
///
/// # Errors
/// Fails for an unknown field, listing the valid ones.
pub(crate) fn resolve_field_name(
    key: &str,
    fields: &[&'static str],
) -> Result<&'static str, Wrong> {
    let exact = fields.iter().find(|field| **field == key);
    let found = exact.or_else(|| fields.iter().find(|field| is_same_word(field, key)));
    found.copied().ok_or_else(|| {
        let is_password = PASSWORD_FIELD_NAMES
            .iter()
            .any(|word| is_same_word(word, key));
        let text = if is_password && fields.contains(&"secretName") {
            "secrets are not allowed in this file, because anyone who can read it would see them; \
             set secretName: NAME and store the value in the Secret NAME or, without Kubernetes, \
             in a file in secrets/NAME"
                .into()
        } else {
            format!("unknown field `{key}`; {}", valid_fields_hint(fields))
        };
        Wrong::new(text).with_parent_path(key)
    })
}

fn valid_fields_hint(fields: &[&'static str]) -> String {
    let mut fields = fields.to_vec();
    fields.sort_unstable();
    format!("valid fields are {}", fields.join(", "))
}

/// Formats words as `a, b or c`.
fn join_with_or(words: &[&str]) -> String {
    match words {
        [] => String::new(),
        [one] => (*one).to_owned(),
        [most @ .., last] => format!("{} or {last}", most.join(", ")),
    }
}

#[derive(Clone, Copy)]
struct LenientDeserializer<'n>(&'n YamlNode);

impl<'n> LenientDeserializer<'n> {
    /// Returns the scalar without surrounding whitespace or typographic quotes, which YAML treats
    /// as part of the value.
    fn scalar_text(self, expected: &str) -> Result<&'n str, Wrong> {
        match &self.0.value {
            Value::Plain { raw: raw_text, .. } => Ok(raw_text),
            Value::Text(text) => {
                let text = text.trim();
                let bare = text
                    .strip_prefix(TYPOGRAPHIC_QUOTES)
                    .and_then(|text| text.strip_suffix(TYPOGRAPHIC_QUOTES));
                Ok(bare.map_or(text, str::trim))
            }
            _ => Err(self.type_error(expected)),
        }
    }

    fn type_error(self, expected: &str) -> Wrong {
        Wrong::new(format!(
            "found {}, but expected {expected}",
            self.0.describe_for_error()
        ))
    }

    fn number<T: TryFrom<i128> + Display>(self, min: T, max: T) -> Result<T, Wrong> {
        let expected = format!("an integer from {min} to {max}");
        let word = self.scalar_text(&expected)?;
        let value_found = match &self.0.value {
            Value::Plain {
                parsed: ScalarValue::Unsigned(value),
                ..
            } => Some(i128::from(*value)),
            // Some programs write integers as floats, such as `25.0`.
            Value::Plain {
                parsed: ScalarValue::Float(value),
                ..
            } if value.fract() == 0.0 => Some(*value as i128),
            _ => word.parse::<i128>().ok(),
        };
        let number = value_found.and_then(|number| T::try_from(number).ok());
        number.ok_or_else(|| self.type_error(&expected))
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $kind:ty),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
            visitor.$visit(self.number(<$kind>::MIN, <$kind>::MAX)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for LenientDeserializer<'_> {
    type Error = Wrong;

    /// Used for values that are passed through unchanged, such as a pod template.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        match &self.0.value {
            Value::Null => visitor.visit_unit(),
            Value::Plain { parsed: scalar, .. } => match *scalar {
                ScalarValue::Bool(value) => visitor.visit_bool(value),
                ScalarValue::Unsigned(value) => visitor.visit_u64(value),
                ScalarValue::Signed(value) => visitor.visit_i64(value),
                ScalarValue::Float(value) => visitor.visit_f64(value),
            },
            Value::Text(text) => visitor.visit_str(text),
            Value::List(items) => visitor.visit_seq(YamlSeqAccess(items.iter().enumerate())),
            Value::Map(fields) => visitor.visit_map(YamlMapAccess {
                rest: fields,
                known: None,
                value: None,
            }),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        let word = self.scalar_text("true or false")?;
        let is_in = |words: &[&str]| words.iter().any(|one| one.eq_ignore_ascii_case(word));
        match (is_in(&YAML_TRUE_WORDS), is_in(&YAML_FALSE_WORDS)) {
            (true, _) => visitor.visit_bool(true),
            (_, true) => visitor.visit_bool(false),
            _ => Err(self.type_error("true or false")),
        }
    }

    numbers!(
        deserialize_i8 visit_i8 i8, deserialize_i16 visit_i16 i16, deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64, deserialize_u8 visit_u8 u8, deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32, deserialize_u64 visit_u64 u64
    );

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        visitor.visit_str(self.scalar_text("a string")?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        match self.0.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        match &self.0.value {
            Value::List(items) => visitor.visit_seq(YamlSeqAccess(items.iter().enumerate())),
            Value::Plain { raw: one, .. } | Value::Text(one) => {
                Err(self.type_error(&format!("a list: [{one}]")))
            }
            _ => Err(self.type_error("a list")),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        match &self.0.value {
            Value::Map(_) => self.deserialize_any(visitor),
            _ => Err(self.type_error("a mapping, such as {name: value}")),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        match &self.0.value {
            Value::Map(rest) => visitor.visit_map(YamlMapAccess {
                rest,
                known: Some(fields),
                value: None,
            }),
            _ => Err(self.type_error(&format!(
                "a mapping of fields, or {{}}; {}",
                valid_fields_hint(fields)
            ))),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        words: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        let expected = join_with_or(words);
        let word = self.scalar_text(&expected)?;
        let matches_any = |these: &[&str]| these.iter().any(|one| one.eq_ignore_ascii_case(word));
        let named = words.iter().find(|one| is_same_word(one, word));
        let value_found = named.or_else(|| {
            let same = match (
                matches_any(&YAML_TRUE_WORDS),
                matches_any(&YAML_FALSE_WORDS),
            ) {
                (true, _) => VARIANTS_MEANING_TRUE,
                (_, true) => VARIANTS_MEANING_FALSE,
                _ => return None,
            };
            words.iter().find(|one| same.contains(one))
        });
        let found: &'static str = value_found.ok_or_else(|| self.type_error(&expected))?;
        let found: StrDeserializer<'static, Wrong> = found.into_deserializer();
        visitor.visit_enum(found)
    }

    serde::forward_to_deserialize_any! {
        i128 u128 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct
        identifier ignored_any
    }
}

struct YamlSeqAccess<'n>(std::iter::Enumerate<std::slice::Iter<'n, YamlNode>>);

impl<'de> de::SeqAccess<'de> for YamlSeqAccess<'_> {
    type Error = Wrong;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Wrong> {
        let Some((n, item)) = self.0.next() else {
            return Ok(None);
        };
        let value = seed.deserialize(LenientDeserializer(item));
        value
            .map(Some)
            .map_err(|error| error.with_parent_path(&format!("[{n}]")))
    }
}

struct YamlMapAccess<'n> {
    rest: &'n [(String, YamlNode)],
    /// The struct's field names, or `None` for a map with arbitrary keys.
    known: Option<&'static [&'static str]>,
    value: Option<(&'n str, &'n YamlNode)>,
}

impl<'de> de::MapAccess<'de> for YamlMapAccess<'_> {
    type Error = Wrong;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Wrong> {
        while let Some(((key, node), rest)) = self.rest.split_first() {
            self.rest = rest;
            let name = match self.known {
                Some(known) => resolve_field_name(key, known)?,
                None => key.as_str(),
            };
            // A null field takes its default, as on an API server.
            if self.known.is_some() && matches!(node.value, Value::Null) {
                continue;
            }
            self.value = Some((name, node));
            let name: StrDeserializer<'_, Wrong> = name.into_deserializer();
            return seed.deserialize(name).map(Some);
        }
        Ok(None)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Wrong> {
        let (name, node) = self.value.take().ok_or_else(|| {
            Wrong::new("internal error: the YAML parser read a value before its key")
        })?;
        let value = seed.deserialize(LenientDeserializer(node));
        value.map_err(|error| match name {
            VERIFIERS_FIELD => Wrong::new(
                "expected a list of password verifiers generated by `postroad \
                 account`; plaintext passwords are not allowed",
            )
            .with_parent_path(name),
            _ => error.with_parent_path(name),
        })
    }
}
