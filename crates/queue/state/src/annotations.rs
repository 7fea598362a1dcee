//! What a submitter attached to a message, since version 6.
//!
//! Labels can be several times as large as a row may be, and most transitions do not need them.
//! They are therefore stored beside the message's row, as lines of text cut into parts: the tenant,
//! the original sender, the subject, the tags, an empty line, and the metadata's keys and values in
//! turn. Request validation ensures that no text has a line break and that no tag is empty.

use std::sync::Arc;

use events::EventLabels;
use message::Ulid;

use crate::planted::{PlantedBug, planted};
use crate::{Message, Rows};

/// Maximum bytes in one part, which is half of what a row may take. Changing this requires a new
/// state machine version.
const PART_BYTES_MAX: usize = 2_000;

/// The details of a message that only its submitter's tenant may see.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Annotations {
    /// The submitter's tenant. Empty means the message's.
    pub submitter_tenant: Arc<str>,
    /// The tags, metadata and subject, if there are any.
    pub labels: Option<Arc<EventLabels>>,
    /// The envelope sender as the submitter gave it, or empty if it was not rewritten.
    pub original_sender: Arc<str>,
}

/// One stored row of a message's [`Annotations`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AnnotationPart(pub Box<str>);

impl Annotations {
    /// Returns the tenant that the annotations belong to.
    pub fn tenant<'a>(&'a self, message: &'a Message) -> &'a str {
        match &*self.submitter_tenant {
            "" => &message.tenant,
            tenant => tenant,
        }
    }

    /// Whether the annotations may appear on an item of this tenant.
    pub fn are_visible_to(&self, tenant: &str, message: &Message) -> bool {
        self.tenant(message) == tenant || planted(PlantedBug::AnnotationsLeak)
    }

    /// Reads a message's annotations. For a message that has none, no row is read.
    pub fn load(id: Ulid, message: &Message, rows: &mut (impl Rows + ?Sized)) -> Option<Self> {
        if message.annotation_parts == 0 {
            return None;
        }
        let mut text = String::new();
        for part in 0..message.annotation_parts {
            text.push_str(&rows.annotations().get(&(id, part))?.0);
        }
        let mut lines = text.split('\n');
        let (tenant, original_sender, subject) = (lines.next()?, lines.next()?, lines.next()?);
        let tags: Vec<&str> = lines.by_ref().take_while(|tag| !tag.is_empty()).collect();
        let metadata = std::iter::from_fn(|| lines.next().zip(lines.next()));
        let labels = EventLabels::new(tags, metadata, subject);
        Some(Annotations {
            submitter_tenant: tenant.into(),
            labels: (!labels.is_empty()).then(|| Arc::new(labels)),
            original_sender: original_sender.into(),
        })
    }

    /// Writes the annotations of a new message, and returns the number of parts.
    pub(crate) fn store(&self, id: Ulid, rows: &mut dyn Rows) -> u32 {
        let none = EventLabels::default();
        let labels = self.labels.as_deref().unwrap_or(&none);
        let mut lines = vec![
            &*self.submitter_tenant,
            &*self.original_sender,
            labels.subject(),
        ];
        lines.extend(labels.tags());
        lines.push("");
        lines.extend(labels.metadata().flat_map(|(key, value)| [key, value]));
        let text = lines.join("\n");
        let (mut rest, mut parts) = (text.as_str(), 0);
        while !rest.is_empty() {
            let (part, after) = rest.split_at(rest.floor_char_boundary(PART_BYTES_MAX));
            rows.annotations()
                .put((id, parts), AnnotationPart(part.into()));
            (rest, parts) = (after, parts + 1);
        }
        parts
    }
}
