//! Aggregate reports: event counts by domain, tenant, class, tag and time.
//!
//! An exact top k across several nodes needs all rows from each node: query each with `top: 0`,
//! [`ReportTable::merge`] the responses, then call [`ReportTable::sort_and_keep_top_rows`]. If a
//! node has too many rows for one response, do that for each half of [`DomainPartition::split`] and
//! merge the results. Partitions share no rows, so each may be truncated to its own top k.

mod counts;
mod table;

use std::fmt;
use std::str::FromStr;

use crate::error::ParseError;

pub use counts::{CounterId, EventCounts, LatencyHistogram};
pub use table::ReportTable;

/// The key of the report row that sums a tenant's rarest tags when it has too many.
pub const OTHER_TAGS_KEY: &str = "(other tags)";

/// What the rows of a report are grouped by.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum ReportDimension {
    /// The recipient's domain, in lower case.
    Domain,
    /// Group by the tenant that owns the mail.
    Tenant,
    /// Group by mail class.
    Class,
    /// Each tag of the message, or an empty text if it has none. An event with several tags counts
    /// in several rows, but once in the total.
    Tag,
    /// The event's day in UTC, as `2026-11-03`.
    Day,
    /// The event's hour, as `2026-11-03T14:00:00Z`.
    Hour,
}

impl ReportDimension {
    /// Every dimension.
    pub const ALL: [Self; 6] = [
        Self::Domain,
        Self::Tenant,
        Self::Class,
        Self::Tag,
        Self::Day,
        Self::Hour,
    ];

    /// Returns the name used on the command line and on the wire.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Domain => "domain",
            Self::Tenant => "tenant",
            Self::Class => "class",
            Self::Tag => "tag",
            Self::Day => "day",
            Self::Hour => "hour",
        }
    }
}

impl fmt::Display for ReportDimension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for ReportDimension {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let named = |dimension: &Self| dimension.as_str().eq_ignore_ascii_case(text.trim());
        Self::ALL
            .into_iter()
            .find(named)
            .ok_or_else(|| ParseError::Dimension(text.to_owned()))
    }
}

/// The grouping and filters of a report. The time span is widened to whole hours.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReportQuery {
    /// The dimensions to group by. They form the key of each row.
    pub group_by: Vec<ReportDimension>,
    /// If set, counts only this tenant's events.
    pub tenant: Option<String>,
    /// If set, counts only recipients in this domain.
    pub domain: Option<String>,
    /// If set, counts only events of this mail class.
    pub class: Option<String>,
    /// If set, counts only events of messages with exactly this tag.
    pub tag: Option<String>,
    /// Start of the time range, in ms since the Unix epoch.
    pub since_ms: u64,
    /// End of the time range (exclusive), in ms since the Unix epoch. 0 means no end.
    pub until_ms: u64,
    /// Maximum number of rows to return, largest first. 0 returns all.
    pub top: usize,
}

impl ReportQuery {
    /// Returns true if the report groups or filters by tag.
    pub fn uses_tags(&self) -> bool {
        self.tag.is_some() || self.group_by.contains(&ReportDimension::Tag)
    }
}

/// A hash partition of recipient domains: those whose hash is `index` modulo 2 to the power of
/// `depth`. The default covers all domains.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DomainPartition {
    /// Number of times that the set of all recipient domains was halved to produce this partition.
    pub depth: u32,
    /// Index of the partition at this depth.
    pub index: u32,
}

impl DomainPartition {
    /// Maximum split depth. Querying each partition costs one pass over the pre-aggregated counts,
    /// and 64 partitions hold millions of rows.
    pub const SPLIT_DEPTH_MAX: u32 = 6;

    /// Splits the partition in half, or returns `None` at the maximum depth.
    pub fn split(self) -> Option<[Self; 2]> {
        let half = |bit: u32| Self {
            depth: self.depth + 1,
            index: self.index | (bit << self.depth),
        };
        (self.depth < Self::SPLIT_DEPTH_MAX).then(|| [half(0), half(1)])
    }

    /// Returns true if the domain with this hash is in the partition.
    pub fn contains(self, hash: u64) -> bool {
        hash & ((1 << self.depth.min(Self::SPLIT_DEPTH_MAX)) - 1) == u64::from(self.index)
    }
}
