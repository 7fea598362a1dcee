//! Tests for the MTA-STS and DANE decision logic.

mod cache;
mod dane;
mod sts;
