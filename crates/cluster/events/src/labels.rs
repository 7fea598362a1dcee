//! The tags, metadata and subject of a message, in the form that all its events share.

use std::sync::Arc;

use proto::v1;

/// Ends each tag, metadata key and metadata value. It is part of the history's file format.
const TERMINATOR: char = '\n';

/// What the submitter attached to a message. Only the submitter's tenant may see it.
///
/// Tags and metadata are packed into one text each, so that a hundred entries cost one allocation
/// and the history can store them without a conversion.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct EventLabels {
    tags: Box<str>,
    metadata: Box<str>,
    subject: Box<str>,
}

impl EventLabels {
    /// Packs the labels. The caller checks their limits.
    pub fn new<'a>(
        tags: impl IntoIterator<Item = &'a str>,
        metadata: impl IntoIterator<Item = (&'a str, &'a str)>,
        subject: &str,
    ) -> Self {
        Self {
            tags: pack(tags),
            metadata: pack(metadata.into_iter().flat_map(|(key, value)| [key, value])),
            subject: subject.into(),
        }
    }

    /// Converts labels from their wire form. Returns `None` if there are none.
    pub fn from_wire(labels: Option<&v1::Labels>) -> Option<Arc<Self>> {
        let wire = labels?;
        let metadata = wire.metadata.iter().map(|it| (&*it.key, &*it.value));
        let labels = Self::new(wire.tags.iter().map(|tag| &**tag), metadata, &wire.subject);
        (!labels.is_empty()).then(|| Arc::new(labels))
    }

    /// Converts the labels to their wire form.
    pub fn to_wire(&self) -> v1::Labels {
        let metadata = self.metadata().map(|(key, value)| v1::MetadataEntry {
            key: key.to_owned(),
            value: value.to_owned(),
        });
        v1::Labels {
            tags: self.tags().map(str::to_owned).collect(),
            metadata: metadata.collect(),
            subject: self.subject().to_owned(),
        }
    }

    /// Restores labels from the result of [`EventLabels::packed`].
    pub fn from_packed(texts: [&[u8]; 3]) -> Self {
        let [tags, metadata, subject] = texts.map(|text| String::from_utf8_lossy(text).into());
        Self {
            tags,
            metadata,
            subject,
        }
    }

    /// Returns the tags, the metadata and the subject as the history stores them.
    pub fn packed(&self) -> [&[u8]; 3] {
        [&self.tags, &self.metadata, &self.subject].map(|text| text.as_bytes())
    }

    /// Splits the first text of [`EventLabels::packed`] into tags.
    pub fn unpack_tags(packed: &[u8]) -> impl Iterator<Item = &[u8]> {
        let tags = packed.split(|byte| *byte == TERMINATOR as u8);
        tags.filter(|tag| !tag.is_empty())
    }

    /// Returns the tags in the submitter's order.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        self.tags.split_terminator(TERMINATOR)
    }

    /// Returns the metadata as keys and values.
    pub fn metadata(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut texts = self.metadata.split_terminator(TERMINATOR);
        std::iter::from_fn(move || texts.next().zip(texts.next()))
    }

    /// Returns the decoded subject. It is empty unless the sender's domain opts in.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Returns the size of the packed labels in bytes.
    pub fn bytes(&self) -> usize {
        self.tags.len() + self.metadata.len() + self.subject.len()
    }

    /// Returns true if there are no tags, no metadata and no subject.
    pub fn is_empty(&self) -> bool {
        self.bytes() == 0
    }
}

fn pack<'a>(texts: impl IntoIterator<Item = &'a str>) -> Box<str> {
    let mut packed = String::new();
    for text in texts {
        // Valid labels have no line breaks. One that does must not turn into several.
        text.split(TERMINATOR)
            .for_each(|part| packed.push_str(part));
        packed.push(TERMINATOR);
    }
    packed.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_survive_both_encodings() {
        let metadata = [("a", ""), ("order", "7\n8"), ("z", "")];
        let labels = EventLabels::new(["grüße", "a=b"], metadata, "Hello");
        assert!(labels.tags().eq(["grüße", "a=b"]));
        assert!(
            labels
                .metadata()
                .eq([("a", ""), ("order", "78"), ("z", "")])
        );
        assert!(EventLabels::unpack_tags(labels.packed()[0]).eq(labels.tags().map(str::as_bytes)));
        assert_eq!(EventLabels::from_packed(labels.packed()), labels);
        let decoded = EventLabels::from_wire(Some(&labels.to_wire()));
        assert_eq!(decoded.as_deref(), Some(&labels));
        assert_eq!(EventLabels::from_wire(Some(&v1::Labels::default())), None);
    }
}
