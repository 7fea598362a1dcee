//! Query strings and form bodies.

/// The fields of a query string or of an `application/x-www-form-urlencoded` body.
#[derive(Clone, Debug, Default)]
pub struct FormParams(Vec<(String, String)>);

impl FormParams {
    /// Decodes a form body.
    pub fn parse(encoded: &[u8]) -> FormParams {
        FormParams(form_urlencoded::parse(encoded).into_owned().collect())
    }

    /// Decodes the query string of a request.
    pub fn from_uri(uri: &axum::http::Uri) -> FormParams {
        FormParams::parse(uri.query().unwrap_or_default().as_bytes())
    }

    /// The first value of a field, trimmed. Browsers send empty fields, so those count as absent.
    pub fn get(&self, name: &str) -> Option<&str> {
        let (_, value) = self.0.iter().find(|(key, _)| key == name)?;
        Some(value.trim()).filter(|value| !value.is_empty())
    }

    /// All values of a field, as they were sent.
    pub fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let named = self.0.iter().filter(move |(key, _)| key == name);
        named.map(|(_, value)| value.as_str())
    }
}

/// A path with a query string. Fields with an empty value are left out.
pub fn url_with_query(path: &str, fields: &[(&str, &str)]) -> String {
    let fields = fields.iter().filter(|(_, value)| !value.is_empty());
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(fields)
        .finish();
    if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{query}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_through_url() {
        let link = url_with_query("/messages", &[("q", "a+b@c&d=\"é\""), ("after", "")]);
        let params = FormParams::from_uri(&link.parse().unwrap());
        assert_eq!(params.get("q"), Some("a+b@c&d=\"é\""));
        assert!(!link.contains("after"));
    }
}
