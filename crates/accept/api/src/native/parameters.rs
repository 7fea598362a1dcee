//! Parameters in the path and the query.

use std::borrow::Cow;

use http::Uri;
use percent_encoding::percent_decode_str;

use crate::ApiError;

/// Decodes percent escapes. A plus sign stays, because addresses often have one and rarely a space.
fn decode<'a>(text: &'a str, field: &str) -> Result<Cow<'a, str>, ApiError> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map_err(|_| ApiError::malformed("the parameter is not valid UTF-8").at(field))
}

/// Returns the part of the path after `prefix`.
pub(super) fn path_parameter<'a>(
    uri: &'a Uri,
    prefix: &str,
    field: &str,
) -> Result<Cow<'a, str>, ApiError> {
    decode(uri.path().strip_prefix(prefix).unwrap_or_default(), field)
}

/// A query that has only known parameters.
pub(super) struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    pub(super) fn new(uri: &'a Uri, known: &[&str]) -> Result<Query<'a>, ApiError> {
        let query = Query(uri.query().unwrap_or_default());
        let Some((name, _)) = query.pairs().find(|(name, _)| !known.contains(name)) else {
            return Ok(query);
        };
        let message = match known {
            [] => "this path takes no query parameters".to_owned(),
            known => format!("unknown query parameter, expected {}", known.join(" or ")),
        };
        Err(ApiError::malformed(message).at(name))
    }

    fn pairs(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let pairs = self.0.split('&').filter(|pair| !pair.is_empty());
        pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    /// Returns the values of a parameter that may occur `max` times.
    pub(super) fn all(&self, name: &str, max: usize) -> Result<Vec<Cow<'a, str>>, ApiError> {
        let mut values = Vec::new();
        for (_, value) in self.pairs().filter(|(found, _)| *found == name) {
            if values.len() == max {
                let message = format!("the parameter has too many values; the limit is {max}");
                return Err(ApiError::malformed(message).at(name));
            }
            values.push(decode(value, name)?);
        }
        Ok(values)
    }

    pub(super) fn one(&self, name: &str) -> Result<Option<Cow<'a, str>>, ApiError> {
        Ok(self.all(name, 1)?.pop())
    }
}
