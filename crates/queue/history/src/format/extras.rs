//! The fields that storage versions 6 and 7 added to events.
//!
//! They are encoded apart from the other fields, and only where an event has one. No event has one
//! before its version is active, so a node writes the files and exports of earlier releases for as
//! long as it can be rolled back or have such a release as its peer.

use events::varint::{VarintReader, put_length_prefixed_bytes, put_varint};
use events::{Event, EventLabels};

// Indexes into `RowExtras::texts`. They are part of the on-disk format. The three texts of the
// packed labels come first.
const TAGS_FIELD: usize = 0;
pub const ORIGINAL_SENDER_FIELD: usize = 3;
pub const ORIGINAL_RECIPIENT_FIELD: usize = 4;
pub const SOURCE_ADDRESS_FIELD: usize = 5;
const TEXT_COUNT: usize = 6;
/// The bit for the send time in the mask of stored fields. The lower bits stand for the texts.
const SEND_TIME_FLAG: u8 = 1 << TEXT_COUNT;
/// The mask of the fields of version 6. Extras that store all of them take nothing from a model.
const VERSION_6_FIELDS: u8 = (SEND_TIME_FLAG << 1) - 1;
/// The bit for the principal, which version 7 added.
const PRINCIPAL_FLAG: u8 = SEND_TIME_FLAG << 1;

/// An event's send time, labels, original addresses, source address and principal.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct RowExtras<'a> {
    pub send_at_ms: u64,
    pub texts: [&'a [u8]; TEXT_COUNT],
    pub principal: Option<&'a [u8]>,
}

impl<'a> RowExtras<'a> {
    pub fn new(event: &'a Event) -> Self {
        let labels = event.labels.as_deref().map(EventLabels::packed);
        let [tags, metadata, subject] = labels.unwrap_or_default();
        let source = event.attempt().map_or("", |it| &it.source_address);
        Self {
            send_at_ms: event.send_at_ms,
            texts: [
                tags,
                metadata,
                subject,
                event.original_sender.as_bytes(),
                event.original_recipient.as_bytes(),
                source.as_bytes(),
            ],
            principal: event.principal.as_deref().map(str::as_bytes),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.send_at_ms == 0
            && self.principal.is_none()
            && self.texts.iter().all(|text| text.is_empty())
    }

    pub fn tags(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        EventLabels::unpack_tags(self.texts[TAGS_FIELD])
    }

    /// Returns the labels in the form of [`EventLabels::packed`], if there are any.
    pub fn packed_labels(&self) -> Option<[&'a [u8]; 3]> {
        let [tags, metadata, subject, ..] = self.texts;
        Some([tags, metadata, subject]).filter(|texts| texts.iter().any(|text| !text.is_empty()))
    }

    /// Appends a mask and the fields that differ from `model`, or all fields if there is no model.
    /// A message's labels are thus stored once for all its recipients.
    pub fn write(&self, model: Option<&Self>, out: &mut Vec<u8>) {
        let mask_at = out.len();
        out.push(0);
        if model.is_none_or(|model| model.send_at_ms != self.send_at_ms) {
            out[mask_at] |= SEND_TIME_FLAG;
            put_varint(out, self.send_at_ms);
        }
        for (field, text) in self.texts.into_iter().enumerate() {
            if model.is_none_or(|model| model.texts[field] != text) {
                out[mask_at] |= 1 << field;
                put_length_prefixed_bytes(out, text);
            }
        }
        let model = model.filter(|_| out[mask_at] != VERSION_6_FIELDS);
        if self.principal != model.and_then(|model| model.principal) {
            out[mask_at] |= PRINCIPAL_FLAG;
            out.push(self.principal.is_some().into());
            put_length_prefixed_bytes(out, self.principal.unwrap_or_default());
        }
    }

    /// Reads the output of [`RowExtras::write`], taking the other fields from `model`.
    pub fn read(from: &mut VarintReader<'a>, mut model: Self) -> Option<Self> {
        let [mask] = from.read_array()?;
        if mask & SEND_TIME_FLAG != 0 {
            model.send_at_ms = from.read_varint()?;
        }
        for (field, text) in model.texts.iter_mut().enumerate() {
            if mask & (1 << field) != 0 {
                *text = from.read_prefixed_bytes()?;
            }
        }
        if mask & PRINCIPAL_FLAG != 0 {
            let ([is_known], text) = (from.read_array()?, from.read_prefixed_bytes()?);
            model.principal = (is_known != 0).then_some(text);
        } else if mask == VERSION_6_FIELDS {
            model.principal = None;
        }
        Some(model)
    }
}
