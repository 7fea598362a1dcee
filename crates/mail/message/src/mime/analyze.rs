//! The first pass of MIME conversion, which determines what must be converted.

use crate::mime::encode::BodyEncoder;
use crate::mime::entity::{
    BodyKind, CharsetDeclaration, Entity, ProtectedContentSearch, TransferEncoding,
};
use crate::mime::header::{self, HeaderChange, needs_conversion};
use crate::mime::parser::{MimeParser, Visitor};
use crate::mime::scan::ContentScan;
use crate::mime::{HEADER_GROWTH_BYTES, HEADER_GROWTH_FACTOR, NextHopSupport};

/// Number of leading bytes in which a text may declare its charset (HTML: "within the first 1024
/// bytes").
const CHARSET_SNIFF_BYTES: usize = 1024;

/// The conversion to apply to a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyConversion {
    /// Encode as quoted-printable, optionally declaring a charset.
    QuotedPrintable(Option<&'static str>),
    Base64(Option<&'static str>),
    /// Repair an existing but invalid encoding.
    Repair(TransferEncoding),
    /// Convert a broken structure to quoted-printable plain text in this charset.
    AsText(Option<&'static str>),
    /// Replace 8-bit bytes with `?`, in a preamble, an epilogue or uuencoded data.
    Mask,
}

impl BodyConversion {
    pub(crate) fn encoder(self) -> BodyEncoder {
        match self {
            BodyConversion::QuotedPrintable(_) | BodyConversion::AsText(_) => {
                BodyEncoder::quoted_printable()
            }
            BodyConversion::Base64(_) => BodyEncoder::base64(),
            BodyConversion::Repair(TransferEncoding::Base64) => BodyEncoder::base64_repairer(),
            BodyConversion::Repair(_) => BodyEncoder::quoted_printable_repairer(),
            BodyConversion::Mask => BodyEncoder::ascii_mask(),
        }
    }

    pub(crate) fn header_change(self) -> HeaderChange {
        let (encoding, charset) = match self {
            BodyConversion::QuotedPrintable(charset) | BodyConversion::AsText(charset) => {
                (Some("quoted-printable"), charset)
            }
            BodyConversion::Base64(charset) => (Some("base64"), charset),
            BodyConversion::Repair(_) | BodyConversion::Mask => (None, None),
        };
        HeaderChange {
            encoding,
            charset,
            as_text: matches!(self, BodyConversion::AsText(_)),
            ..HeaderChange::default()
        }
    }
}

/// The conversions that a message needs for a given level of next hop support.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConversionPlan {
    pub(crate) support: NextHopSupport,
    /// The conversion of each body that needs one, keyed by the sequence number of the parser event
    /// that starts the body.
    pub(crate) actions: Vec<(u32, BodyConversion)>,
    changes_message: bool,
    pub(crate) is_ascii: bool,
    /// Whether 8-bit bytes are also removed from addresses and broken MIME structures. See
    /// [`ConversionAnalyzer::for_next_hop`].
    pub(crate) forces_ascii: bool,
    /// Whether the plan treats the body as one unit without parts, as parsed by
    /// [`MimeParser::without_parts`].
    pub(crate) is_flat: bool,
}

impl ConversionPlan {
    /// Returns whether the message changes. If not, it either needs no conversion or must not be
    /// converted, and is sent as is.
    pub fn changes_message(&self) -> bool {
        self.changes_message
    }
}

/// Incrementally analyzes a message and builds its conversion plan.
#[derive(Debug)]
pub struct ConversionAnalyzer {
    parser: MimeParser,
    builder: PlanBuilder,
    /// A parallel analysis that ignores parts, used if the structure turns out to be ambiguous.
    flat: Option<Box<(MimeParser, PlanBuilder)>>,
    message_bytes: u64,
}

impl ConversionAnalyzer {
    /// Creates an analyzer for next hops with the given support. Keeps 8-bit bytes if removing them
    /// would change an address or hide parts from the reader.
    pub fn new(support: NextHopSupport) -> ConversionAnalyzer {
        ConversionAnalyzer {
            parser: MimeParser::default(),
            builder: PlanBuilder::new(support, false),
            flat: None,
            message_bytes: 0,
        }
    }

    /// Creates an analyzer for one known next hop. If that hop is 7-bit only, 8-bit bytes are also
    /// removed from addresses and broken structures, unless they are signed or encrypted.
    pub fn for_next_hop(support: NextHopSupport) -> ConversionAnalyzer {
        if support.eight_bit {
            return ConversionAnalyzer::new(support);
        }
        ConversionAnalyzer {
            builder: PlanBuilder::new(support, true),
            flat: Some(Box::new((
                MimeParser::without_parts(),
                PlanBuilder::new(support, true),
            ))),
            ..ConversionAnalyzer::new(support)
        }
    }

    /// Analyzes the next chunk.
    pub fn push(&mut self, piece: &[u8]) {
        self.message_bytes += piece.len() as u64;
        self.parser.push(piece, &mut self.builder);
        if let Some((walk, findings)) = self.flat.as_deref_mut() {
            walk.push(piece, findings);
        }
    }

    /// Ends the message and returns its plan.
    pub fn finish(self) -> ConversionPlan {
        if let Some(plan) = self.builder.into_plan(self.parser, self.message_bytes) {
            return plan;
        }
        let Some((walk, findings)) = self.flat.map(|flat| *flat) else {
            return ConversionPlan::default();
        };
        let plan = findings
            .into_plan(walk, self.message_bytes)
            .unwrap_or_default();
        ConversionPlan {
            is_flat: true,
            ..plan
        }
    }
}

/// The type of content currently being analyzed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContentKind {
    Beside,
    /// The preamble of a multipart that is neither signed nor encrypted.
    Preamble,
    NoParts,
    Opaque,
    Protected,
    Text(CharsetDeclaration),
    Fields,
    Other,
    Encoded(TransferEncoding),
}

#[derive(Debug)]
struct PlanBuilder {
    support: NextHopSupport,
    forces_ascii: bool,
    events: u32,
    body: ContentKind,
    stats: BodyStats,
    actions: Vec<(u32, BodyConversion)>,
    is_needed: bool,
    /// Whether the output will contain 8-bit bytes.
    output_has_eight_bit: bool,
    /// Bytes that the conversion adds to the headers read so far.
    header_growth: u64,
    /// Further bytes that the current header gains if its body is encoded.
    growth_if_encoded: u64,
}

impl PlanBuilder {
    fn new(support: NextHopSupport, forces_ascii: bool) -> PlanBuilder {
        PlanBuilder {
            support,
            forces_ascii,
            events: 0,
            body: ContentKind::Beside,
            stats: BodyStats::default(),
            actions: Vec::new(),
            is_needed: false,
            output_has_eight_bit: false,
            header_growth: 0,
            growth_if_encoded: 0,
        }
    }

    /// Builds the plan. Returns `None` if the message is ambiguous or exceeds a limit.
    fn into_plan(mut self, mut walk: MimeParser, message_bytes: u64) -> Option<ConversionPlan> {
        walk.finish(&mut self);
        let growth_max = HEADER_GROWTH_FACTOR * message_bytes + HEADER_GROWTH_BYTES;
        if walk.is_ambiguous() || self.header_growth > growth_max {
            return None;
        }
        Some(ConversionPlan {
            support: self.support,
            actions: self.actions,
            changes_message: self.is_needed,
            is_ascii: !self.output_has_eight_bit,
            forces_ascii: self.forces_ascii,
            is_flat: false,
        })
    }
}

impl Visitor for PlanBuilder {
    fn on_entity_start(&mut self, entity: &Entity, fields: &[u8], _: Option<&[u8]>) {
        self.events += 1;
        self.stats = BodyStats::default();
        let is_copied = entity.is_copied_verbatim(self.forces_ascii);
        self.body = match (&entity.kind, entity.encoding) {
            _ if is_copied => ContentKind::Protected,
            (BodyKind::ProtectedBody, _) => ContentKind::Protected,
            (
                BodyKind::Multipart {
                    protected_parts: 0, ..
                },
                _,
            ) => ContentKind::Preamble,
            (BodyKind::NoParts, _) => ContentKind::NoParts,
            (BodyKind::Opaque, _) => ContentKind::Opaque,
            (BodyKind::Text(charset), TransferEncoding::None) => ContentKind::Text(*charset),
            (BodyKind::Fields, TransferEncoding::None) => ContentKind::Fields,
            (_, TransferEncoding::None) => ContentKind::Other,
            (_, encoding) => ContentKind::Encoded(encoding),
        };
        self.growth_if_encoded = match self.body {
            ContentKind::Beside | ContentKind::Protected | ContentKind::Encoded(_) => 0,
            _ => header::growth_if_encoded(fields) as u64,
        };
        if is_copied || !needs_conversion(fields, self.support) {
            self.output_has_eight_bit |= !fields.is_ascii();
            return;
        }
        let mut after = Vec::with_capacity(2 * fields.len());
        let change = HeaderChange {
            forces_ascii: self.forces_ascii,
            ..HeaderChange::default()
        };
        header::rewrite_header_block(fields, self.support, change, &mut after);
        self.header_growth += after.len().saturating_sub(fields.len()) as u64;
        self.is_needed |= after != fields;
        self.output_has_eight_bit |= !after.is_ascii();
    }

    fn on_preamble_or_epilogue(&mut self) {
        self.events += 1;
        self.stats = BodyStats::default();
        if self.body != ContentKind::Preamble {
            self.body = ContentKind::Beside;
        }
    }

    fn on_body_bytes(&mut self, bytes: &[u8]) {
        let prologue = self.body == ContentKind::Text(CharsetDeclaration::MaybeInBody);
        self.stats.push(bytes, prologue);
        if self.body == ContentKind::Opaque {
            self.stats.protected_search.push(bytes);
        }
    }

    fn on_body_end(&mut self, in_place: bool) {
        let measure = std::mem::take(&mut self.stats);
        let eight_bit = measure.scan.has_eight_bit();
        let must_convert = !measure.scan.can_send_unconverted(self.support.eight_bit);
        let encode = |charset| {
            if measure.is_shorter_in_base64() {
                BodyConversion::Base64(charset)
            } else {
                BodyConversion::QuotedPrintable(charset)
            }
        };
        let has_refused_bytes = eight_bit && !self.support.eight_bit;
        let body = std::mem::replace(&mut self.body, ContentKind::Beside);
        let action = match body {
            ContentKind::Protected => None,
            ContentKind::Beside | ContentKind::Preamble if in_place => {
                must_convert.then_some(BodyConversion::Mask)
            }
            // This is the preamble of a signed multipart whose boundary never appeared. Any of the
            // text may be signed, so leave it unchanged.
            ContentKind::Beside => None,
            // No MIME parts were found. Mail clients then display this whole text, so encode it as
            // plain text instead of replacing its 8-bit bytes with `?`.
            ContentKind::Preamble | ContentKind::NoParts | ContentKind::Opaque => {
                (has_refused_bytes && !measure.protected_search.found).then(|| {
                    BodyConversion::AsText(measure.charset_to_declare(CharsetDeclaration::Missing))
                })
            }
            ContentKind::Encoded(TransferEncoding::Uuencode) => {
                has_refused_bytes.then_some(BodyConversion::Mask)
            }
            ContentKind::Encoded(encoding) => {
                must_convert.then_some(BodyConversion::Repair(encoding))
            }
            _ if !must_convert => None,
            ContentKind::Text(charset) => Some(encode(measure.charset_to_declare(charset))),
            ContentKind::Fields => Some(BodyConversion::QuotedPrintable(None)),
            ContentKind::Other => Some(encode(None)),
        };
        match action {
            None => self.output_has_eight_bit |= eight_bit,
            Some(action) => {
                self.is_needed = true;
                if action.header_change().encoding.is_some() {
                    self.header_growth += self.growth_if_encoded;
                }
                if body == ContentKind::Preamble && action.header_change().as_text {
                    // Apply the action to the multipart's header too, which is the event just
                    // before its preamble.
                    self.actions.push((self.events - 1, action));
                }
                self.actions.push((self.events, action));
            }
        }
    }

    fn on_delimiter(&mut self, _: &[u8], _: &[u8]) {}
}

/// Statistics about a body's bytes, used to choose its encoding and charset.
#[derive(Debug, Default)]
struct BodyStats {
    scan: ContentScan,
    bytes: u64,
    /// Number of bytes that quoted-printable must escape.
    escaped: u64,
    is_not_utf8: bool,
    /// An incomplete UTF-8 sequence that continues in the next chunk.
    partial_char: Vec<u8>,
    prologue: Vec<u8>,
    protected_search: ProtectedContentSearch,
}

impl BodyStats {
    fn push(&mut self, bytes: &[u8], prologue: bool) {
        self.scan.push(bytes);
        self.bytes += bytes.len() as u64;
        let escaped =
            |byte: &&u8| !matches!(byte, b'\t' | b'\r' | b'\n' | b' '..=b'<' | b'>'..=b'~');
        self.escaped += bytes.iter().filter(escaped).count() as u64;
        if prologue && self.prologue.len() < CHARSET_SNIFF_BYTES {
            let room = bytes.len().min(CHARSET_SNIFF_BYTES - self.prologue.len());
            self.prologue.extend_from_slice(&bytes[..room]);
        }
        if self.is_not_utf8 {
            return;
        }
        if self.partial_char.is_empty() {
            self.check_utf8(bytes);
        } else {
            // A valid sequence completes within the next three bytes.
            let (near, after) = bytes.split_at(bytes.len().min(3));
            let mut all = std::mem::take(&mut self.partial_char);
            all.extend_from_slice(near);
            self.check_utf8(&all);
            if self.partial_char.is_empty() {
                self.check_utf8(after);
            } else if !after.is_empty() {
                let mut all = std::mem::take(&mut self.partial_char);
                all.extend_from_slice(after);
                self.check_utf8(&all);
            }
        }
    }

    fn check_utf8(&mut self, bytes: &[u8]) {
        if let Err(error) = std::str::from_utf8(bytes) {
            match error.error_len() {
                Some(_) => self.is_not_utf8 = true,
                None => self.partial_char = bytes[error.valid_up_to()..].to_vec(),
            }
        }
    }

    /// Returns whether base64 is smaller than quoted-printable, including line endings.
    fn is_shorter_in_base64(&self) -> bool {
        let quoted = self.bytes + 2 * self.escaped;
        let base64 = self.bytes.div_ceil(3) * 4;
        base64 + base64 / 76 * 2 < quoted + quoted / 75 * 3
    }

    /// Returns the charset to declare, or `None` if none is needed.
    fn charset_to_declare(&self, declared: CharsetDeclaration) -> Option<&'static str> {
        let names = |word: &[u8]| {
            let mut all = self.prologue.windows(word.len());
            all.any(|one| one.eq_ignore_ascii_case(word))
        };
        let is_known = match declared {
            CharsetDeclaration::Declared => true,
            CharsetDeclaration::Missing => false,
            CharsetDeclaration::MaybeInBody => names(b"charset") || names(b"encoding="),
        };
        if is_known || !self.scan.has_eight_bit() {
            return None;
        }
        let is_utf8 = !self.is_not_utf8 && self.partial_char.is_empty();
        Some(if is_utf8 { "utf-8" } else { "windows-1252" })
    }
}
