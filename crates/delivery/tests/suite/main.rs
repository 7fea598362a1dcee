//! A delivery node between a queue and next hops that do what a test tells them.

mod bad_manners;
mod chunking;
mod dane;
mod dane_interop;
mod dkim;
mod forms;
mod ipv4_only;
mod leases;
mod log_addresses;
mod logins;
mod many_hosts;
mod mta_sts;
mod next_hops;
mod odd_records;
mod pacing;
mod policy_lookups;
mod reasons;
mod refusals;
mod remembered_policies;
mod several_hosts;
mod smart_hosts;
mod staging;
mod support;
mod tenants;
mod tls;
mod too_many_recipients;
