//! Disk corruption tests with real processes: one flipped bit on one node.

mod collected;
mod files;
mod records;
mod salvage;
