//! Test and benchmark harness: processes, clusters, fake peers and load generators.

pub mod child;
pub mod clients;
pub mod deliver;
pub mod http;
pub mod kubernetes;
pub mod mailbox;
pub mod name_server;
pub mod needs;
pub mod net;
pub mod netns;
pub mod postfix;
pub mod process;
pub mod program;
pub mod provider;
pub mod queue;
pub mod relay;
pub mod smtp;
pub mod wait;
