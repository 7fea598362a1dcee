//! JSON parsing that borrows from the body and enforces counts while it reads, and JSON responses.
//!
//! Each type here accepts exactly what its schema describes.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use jiff::Timestamp;
use jiff::civil::DateTime;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::{BorrowedStrDeserializer, MapAccessDeserializer, StrDeserializer};
use serde::de::{Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_path_to_error::Segment;

use crate::error::{ApiError, ErrorKind};

/// Parses a body.
///
/// # Errors
/// Fails with a JSON pointer (RFC 6901) to the value that does not fit `T`.
pub fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, ApiError> {
    let error = match serde_json::from_slice(body) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    if !error.is_data() {
        return Err(ApiError::malformed(format!("invalid JSON: {error}")));
    }
    let malformed = ApiError::malformed(error);
    // Tracking the path allocates for every key, so only a second pass after an error does it.
    let mut deserializer = serde_json::Deserializer::from_slice(body);
    let mut pointer = String::new();
    if let Err(error) = serde_path_to_error::deserialize::<_, T>(&mut deserializer) {
        for segment in error.path() {
            match segment {
                Segment::Seq { index } => pointer += &format!("/{index}"),
                Segment::Map { key } => pointer = pointer_to_member(&pointer, key),
                _ => {}
            }
        }
    }
    let missing = malformed.message.strip_prefix("missing field `");
    if let Some((name, _)) = missing.and_then(|rest| rest.split_once('`')) {
        pointer = pointer_to_member(&pointer, name);
    }
    Err(malformed.at(pointer))
}

/// Returns the JSON pointer to a member of the object at `parent`.
pub fn pointer_to_member(parent: &str, name: &str) -> String {
    // An error keeps only the start of a field's name, so do not copy the rest.
    let name = &name[..name.floor_char_boundary(1024)];
    format!("{parent}/{}", name.replace('~', "~0").replace('/', "~1"))
}

/// Creates a response of type `application/json`.
pub fn response(status: StatusCode, body: &impl Serialize) -> Response<Bytes> {
    let body = serde_json::to_vec(body).expect("responses have only string keys");
    typed_response(status, "application/json", body.into())
}

/// A text in pieces. A part that it repeats is in memory only once.
#[derive(Clone, Debug)]
pub struct SharedPieces {
    /// The pieces, in order.
    pub pieces: Vec<Bytes>,
    /// The bytes of memory that they take.
    pub memory_bytes: usize,
}

impl From<Bytes> for SharedPieces {
    fn from(text: Bytes) -> SharedPieces {
        SharedPieces {
            memory_bytes: text.len(),
            pieces: vec![text],
        }
    }
}

impl SharedPieces {
    /// Returns `text` with `replacement` in the place of each `placeholder`.
    pub(crate) fn replace(text: Bytes, placeholder: &[u8], replacement: &Bytes) -> SharedPieces {
        let (mut pieces, mut start) = (Vec::new(), 0);
        for found in memchr::memmem::find_iter(&text, placeholder) {
            pieces.extend([text.slice(start..found), replacement.clone()]);
            start = found + placeholder.len();
        }
        pieces.push(text.slice(start..));
        SharedPieces {
            memory_bytes: text.len() + replacement.len() + size_of_val(&pieces[..]),
            pieces,
        }
    }
}

pub(crate) fn typed_response(
    status: StatusCode,
    content_type: &'static str,
    body: Bytes,
) -> Response<Bytes> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Checks the media type of a request's body, if the request declares one.
///
/// # Errors
/// Fails if it differs from `expected`.
pub fn require_content_type(headers: &HeaderMap, expected: &str) -> Result<(), ApiError> {
    let Some(value) = headers.get(CONTENT_TYPE) else {
        return Ok(());
    };
    let essence = value.as_bytes().split(|byte| *byte == b';').next();
    if essence.is_some_and(|it| it.trim_ascii().eq_ignore_ascii_case(expected.as_bytes())) {
        return Ok(());
    }
    let message = format!("send the body with Content-Type: {expected}");
    Err(ApiError::new(ErrorKind::UnsupportedMediaType, message).at("Content-Type"))
}

pub(crate) fn refuse_content_encoding(headers: &HeaderMap) -> Result<(), ApiError> {
    let mut encodings = headers.get_all(CONTENT_ENCODING).iter();
    if encodings.all(|it| it.as_bytes().eq_ignore_ascii_case(b"identity")) {
        return Ok(());
    }
    let message = "compressed bodies are not supported; send the body without Content-Encoding";
    Err(ApiError::new(ErrorKind::UnsupportedMediaType, message).at("Content-Encoding"))
}

/// Implements `JsonSchema` for a wrapper that has no name in the OpenAPI document.
macro_rules! inline_schema {
    ([$($generics:tt)*] $wrapper:ty, |$generator:pat_param| $schema:expr) => {
        impl<$($generics)*> JsonSchema for $wrapper {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> Cow<'static, str> {
                std::any::type_name::<Self>().into()
            }

            fn json_schema($generator: &mut SchemaGenerator) -> Schema {
                $schema
            }
        }
    };
}

/// Refuses a string without quoting it in the error, as serde would however long it is.
macro_rules! refuse_string {
    () => {
        fn visit_str<E: Error>(self, _: &str) -> Result<Self::Value, E> {
            Err(E::invalid_type(Unexpected::Other("string"), &self))
        }
    };
}
pub(crate) use refuse_string;

/// A string that borrows from the body unless it has escapes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Text<'a>(pub Cow<'a, str>);

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TextVisitor;

        impl<'de> Visitor<'de> for TextVisitor {
            type Value = Cow<'de, str>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Self::Value, E> {
                Ok(text.into())
            }

            fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
                Ok(text.to_owned().into())
            }
        }

        Ok(Text(deserializer.deserialize_str(TextVisitor)?))
    }
}

inline_schema!([] Text<'_>, |_| json_schema!({"type": "string"}));

/// A struct that must be written as an object. A derived struct alone also accepts an array.
#[derive(Clone, Debug, Default)]
pub struct Object<T>(pub T);

impl<T> Deref for Object<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectVisitor<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
            type Value = T;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map))
            }

            refuse_string!();
        }

        let visitor = ObjectVisitor(PhantomData);
        deserializer.deserialize_any(visitor).map(Object)
    }
}

inline_schema!([T: JsonSchema] Object<T>, |generator| generator.subschema_for::<T>());

/// An array of at most `MAX` elements.
#[derive(Clone, Debug)]
pub struct List<T, const MAX: usize>(pub Vec<T>);

impl<T, const MAX: usize> Default for List<T, MAX> {
    fn default() -> Self {
        List(Vec::new())
    }
}

impl<T, const MAX: usize> Deref for List<T, MAX> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for List<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ListVisitor<T>(usize, PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
            type Value = Vec<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Vec<T>, A::Error> {
                read_elements(seq, self.0)
            }

            refuse_string!();
        }

        let visitor = ListVisitor(MAX, PhantomData);
        deserializer.deserialize_any(visitor).map(List)
    }
}

inline_schema!([T: JsonSchema, const MAX: usize] List<T, MAX>, |generator| json_schema!({
    "type": "array", "items": generator.subschema_for::<T>(), "maxItems": MAX,
}));

fn read_elements<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(
    mut seq: A,
    max: usize,
) -> Result<Vec<T>, A::Error> {
    let mut elements = Vec::new();
    while elements.len() < max {
        match seq.next_element()? {
            Some(element) => elements.push(element),
            None => return Ok(elements),
        }
    }
    match seq.next_element::<IgnoredAny>()? {
        Some(_) => Err(Error::custom(format!("more than {max} elements"))),
        None => Ok(elements),
    }
}

/// One string or object, or an array of at most `MAX`.
#[derive(Clone, Debug)]
pub struct OneOrMany<T, const MAX: usize> {
    values: Vec<T>,
    is_array: bool,
}

impl<T, const MAX: usize> OneOrMany<T, MAX> {
    /// Returns each value with its JSON pointer, given the pointer to this field.
    pub fn with_pointers(&self, field: &str) -> impl Iterator<Item = (String, &T)> {
        self.iter().enumerate().map(move |(index, value)| {
            if self.is_array {
                (format!("{field}/{index}"), value)
            } else {
                (field.to_owned(), value)
            }
        })
    }
}

impl<T, const MAX: usize> Default for OneOrMany<T, MAX> {
    fn default() -> Self {
        OneOrMany {
            values: Vec::new(),
            is_array: true,
        }
    }
}

impl<T, const MAX: usize> Deref for OneOrMany<T, MAX> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.values
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for OneOrMany<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OneOrManyVisitor<T>(usize, PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for OneOrManyVisitor<T> {
            type Value = (Vec<T>, bool);

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an address or an array of addresses")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Self::Value, A::Error> {
                read_elements(seq, self.0).map(|many| (many, true))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(|one| (vec![one], false))
            }

            fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Self::Value, E> {
                T::deserialize(BorrowedStrDeserializer::new(text)).map(|one| (vec![one], false))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                T::deserialize(StrDeserializer::new(text)).map(|one| (vec![one], false))
            }
        }

        let visitor = OneOrManyVisitor(MAX, PhantomData);
        let (values, is_array) = deserializer.deserialize_any(visitor)?;
        Ok(OneOrMany { values, is_array })
    }
}

inline_schema!([T: JsonSchema, const MAX: usize] OneOrMany<T, MAX>, |generator| json_schema!({
    "anyOf": [generator.subschema_for::<T>(), generator.subschema_for::<List<T, MAX>>()],
}));

/// An object of at most `MAX` members with any names, in the order of the request.
#[derive(Clone, Debug)]
pub struct Map<'a, V, const MAX: usize>(pub Vec<(Text<'a>, V)>);

impl<V, const MAX: usize> Default for Map<'_, V, MAX> {
    fn default() -> Self {
        Map(Vec::new())
    }
}

impl<'a, V, const MAX: usize> Deref for Map<'a, V, MAX> {
    type Target = [(Text<'a>, V)];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<'de: 'a, 'a, V: Deserialize<'de>, const MAX: usize> Deserialize<'de> for Map<'a, V, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct MapVisitor<V>(usize, PhantomData<V>);

        impl<'de, V: Deserialize<'de>> Visitor<'de> for MapVisitor<V> {
            type Value = Vec<(Text<'de>, V)>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut members = Vec::new();
                while let Some(member) = map.next_entry()? {
                    if members.len() == self.0 {
                        return Err(Error::custom(format!("more than {} members", self.0)));
                    }
                    members.push(member);
                }
                Ok(members)
            }

            refuse_string!();
        }

        let visitor = MapVisitor(MAX, PhantomData);
        Ok(Map(deserializer.deserialize_any(visitor)?))
    }
}

inline_schema!([V: JsonSchema, const MAX: usize] Map<'_, V, MAX>, |generator| json_schema!({
    "type": "object", "additionalProperties": generator.subschema_for::<V>(), "maxProperties": MAX,
}));

/// A time in the strict form of RFC 3339, as milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time(pub(crate) i64);

impl Time {
    fn parse(text: &str) -> Option<Time> {
        // jiff also reads forms of ISO 8601 that the schema's `date-time` excludes.
        let (civil, zone) = text.split_at_checked("2030-01-31T09:00:00".len())?;
        let is_strict = matches!(civil.as_bytes()[10], b'T' | b't')
            && civil.as_bytes()[16] == b':'
            && !zone.starts_with(',')
            && matches!(
                zone.as_bytes(),
                [.., b'Z' | b'z'] | [.., b'+' | b'-', _, _, b':', _, _]
            );
        let time = match text.parse::<Timestamp>() {
            Ok(time) => time,
            // jiff's range ends a day before the year 9999 does.
            Err(_) if civil.parse().is_ok_and(|it: DateTime| it.year() == 9999) => Timestamp::MAX,
            Err(_) => return None,
        };
        is_strict.then(|| Time(time.as_millisecond()))
    }

    /// Converts a stored time, which is unsigned.
    pub(crate) fn from_unix_ms(ms: u64) -> Time {
        Time(i64::try_from(ms).unwrap_or(i64::MAX))
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Time::parse(&Text::deserialize(deserializer)?).ok_or_else(|| {
            Error::custom("invalid time; use RFC 3339, such as 2030-01-31T09:00:00Z")
        })
    }
}

impl Serialize for Time {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let time = Timestamp::from_millisecond(self.0).unwrap_or(Timestamp::MAX);
        serializer.collect_str(&format_args!("{time:.3}"))
    }
}

inline_schema!([] Time, |_| json_schema!({"type": "string", "format": "date-time"}));
