//! Integration tests for resources: as files, as API server objects, and in combination.

mod accounts;
mod address_tables;
mod ca_bundles;
mod definitions;
mod filters;
mod http;
mod lists;
mod load;
mod logins;
mod manual;
mod ownership;
mod pacing;
mod proxy;
mod recipients;
mod replies;
mod requirements;
mod retired;
mod rewriting;
mod sinks;
mod smart_hosts;
mod spelling;
mod tenants;
mod wildcard;
