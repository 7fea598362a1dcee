//! The kubectl plugin. When the program runs as `kubectl-postroad`, commands reach the queue
//! through the operator's gateway.
//!
//! ```text
//! cluster.rs  runs kubectl to find the kubeconfig, the relay and the operator's pods
//! token.rs    obtains the user's token
//! tunnel.rs   the port-forward
//! renewal.rs  renews the token and the port-forward while the console runs
//! bundle.rs   builds a support bundle
//! redact.rs   removes addresses and keys from the bundle
//! ```

use std::path::Path;
use std::sync::OnceLock;

use admin_client::gateway;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, CommandFactory, FromArgMatches};
use rpc::CallError;
use rpc::client::GatewayConnection;
use settings::{Cli, Connection, DEFAULT_DATA_DIR, Kube};
use terminal::table::sanitize_for_terminal;
use terminal::{Failure, QUEUE_UNREACHABLE_ADVICE};

pub mod bundle;
mod cluster;
mod redact;
mod renewal;
mod token;
mod tunnel;

use cluster::KubectlCluster;
use renewal::TunnelAndTokenRenewer;
use tunnel::Tunnel;

/// The name under which kubectl finds the plugin.
pub const PLUGIN_PROGRAM_NAME: &str = "kubectl-postroad";

/// The kubectl plugin's Kubernetes flags. Set once, before the command starts.
static KUBE_FLAGS: OnceLock<Kube> = OnceLock::new();

/// The plugin's flags that kubectl needs to reach the same cluster as the same user.
pub(super) fn flags() -> Vec<String> {
    KUBE_FLAGS
        .get()
        .map(cluster::kubectl_flags)
        .unwrap_or_default()
}

/// The plugin-specific part of the command line.
pub struct Plugin {
    kube: Kube,
    uses_gateway: bool,
    /// Whether the command runs long enough to need its token and port-forward renewed.
    renews: bool,
}

impl Plugin {
    /// Returns the CLI definition with the global Kubernetes flags of [`Kube`] added.
    pub fn cli_definition() -> Command {
        let kube = Kube::augment_args(Command::new(PLUGIN_PROGRAM_NAME));
        let flags = kube.get_arguments().cloned();
        let flags = flags.map(|flag| flag.global(true).help_heading("Kubernetes"));
        Cli::command().bin_name("kubectl postroad").args(flags)
    }

    /// Builds the plugin settings from the arguments that [`Plugin::cli_definition`] parsed.
    pub fn new(matches: &ArgMatches) -> Result<Plugin, clap::Error> {
        let kube = Kube::from_arg_matches(matches)?;
        let renews = matches.subcommand_name() == Some("console");
        let Some(matches) = connection_flags(&Cli::command(), matches) else {
            return Ok(Plugin {
                kube,
                uses_gateway: false,
                renews,
            });
        };
        let typed = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let mut chosen = kube.clone();
        chosen
            .operator_namespace
            .take_if(|_| !typed("operator_namespace"));
        let names_cluster = chosen != Kube::default();
        let names_queue = typed("queue") || typed("pki") || typed("data");
        if names_cluster && names_queue {
            let text = "--queue, --pki and --data connect to a queue directly and cannot be combined with the Kubernetes flags";
            return Err(Plugin::cli_definition().error(ErrorKind::ArgumentConflict, text));
        }
        let connection = Connection::from_arg_matches(matches)?;
        // `suppress import --dry-run` reads only its file.
        let offline = matches!(matches.try_get_one::<bool>("offline"), Ok(Some(true)));
        let direct = names_queue
            || !connection.queue.is_empty()
            || connection.data != Path::new(DEFAULT_DATA_DIR)
            || connection.data.join("up.json").exists();
        Ok(Plugin {
            kube,
            uses_gateway: !offline && (names_cluster || !direct),
            renews,
        })
    }

    /// Runs a command, with a port-forward to the gateway if it needs one.
    pub async fn run(
        self,
        command: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        KUBE_FLAGS.get_or_init(|| self.kube.clone());
        if let Some(tenant) = &self.kube.as_tenant {
            gateway::act_as_tenant(tenant);
        }
        if !self.uses_gateway {
            return command.await;
        }
        let mut cluster = KubectlCluster::new(self.kube).await?;
        if self.renews {
            cluster.pin_context();
        }
        // Get the user's token first, because a credential plugin may need the terminal.
        let own = token::user_token(&cluster).await?;
        let relay = format!(
            "{}/{}",
            cluster.namespace,
            cluster.relay_cluster_name().await?
        );
        let operator = cluster.find_operator_pod().await?;
        let is_own_token = own.is_some();
        let token = match own {
            Some(token) => token,
            None => token::create(&cluster, &operator).await?,
        };
        let mut gateway =
            GatewayConnection::new(GatewayConnection::CLOSED_PORT_SENTINEL, &relay, &token)
                .map_err(|error| Failure::Usage(error.to_string()))?;
        if let Some(tenant) = &cluster.kube.as_tenant {
            gateway
                .restrict_to_tenant(tenant)
                .map_err(|error| Failure::Usage(error.to_string()))?;
        }
        let tunnel = Tunnel::open(&cluster, &operator).await?;
        gateway.set_port(tunnel.port);
        let client = gateway::route_through(gateway.clone());
        let work = async {
            // Check first whether the gateway rejects this user. The command would otherwise wait
            // for the queue's topology and report a timeout.
            match client
                .admin_client()
                .probe_read_access(GatewayConnection::ANY_NODE_ADDRESS)
                .await
            {
                Some(CallError::Declined { text } | CallError::Forbidden { text }) => {
                    Err(Failure::Failed(sanitize_for_terminal(&text)))
                }
                _ => command.await,
            }
        };
        let outcome = if self.renews {
            let renewal = TunnelAndTokenRenewer {
                cluster: &cluster,
                gateway: &gateway,
                client,
                is_own_token,
            };
            renewal.run_with_renewal(tunnel, work).await
        } else {
            tunnel.run_while_open(work).await
        };
        outcome.map_err(|failure| match failure {
            Failure::Unreachable(text) => Failure::Unreachable(text.replace(
                QUEUE_UNREACHABLE_ADVICE,
                "see `kubectl describe queuepools`",
            )),
            other => other,
        })
    }
}

/// The flags of the chosen subcommand, if they include a [`Connection`].
fn connection_flags<'a>(command: &Command, matches: &'a ArgMatches) -> Option<&'a ArgMatches> {
    if let Some((name, inner)) = matches.subcommand() {
        return connection_flags(command.find_subcommand(name)?, inner);
    }
    let wanted = Connection::group_id()?;
    let found = command.get_groups().any(|group| *group.get_id() == wanted);
    found.then_some(matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Plugin, clap::Error> {
        let words = std::iter::once(PLUGIN_PROGRAM_NAME).chain(line.split(' '));
        let matches = Plugin::cli_definition().try_get_matches_from(words)?;
        Cli::from_arg_matches(&matches)?;
        Plugin::new(&matches)
    }

    #[test]
    fn plugin_flags_work_with_every_command() {
        Plugin::cli_definition().debug_assert();
        for line in [
            "-n mail queue list",
            "queue list -n mail",
            "dns a.test -n mail",
            "-n mail bundle",
        ] {
            assert_eq!(
                parse(line).unwrap().kube.namespace.unwrap(),
                "mail",
                "{line}"
            );
        }
    }

    #[test]
    fn gateway_is_used_only_without_explicit_queue() {
        for line in [
            "status",
            "members list --context prod",
            "-n mail config status",
            "trace --to bob@a.test -n mail",
            "log --follow --tenant shop",
            "report --by day -o csv",
            "why example.com --tenant shop -n mail",
            "console -n mail",
            "pause gmail --for 1h",
            "resume --class bulk",
        ] {
            assert!(parse(line).unwrap().uses_gateway, "{line}");
        }
        for line in [
            "status --queue q:1 --pki p",
            "status --data d",
            "dns a.test",
            "queue salvage --data d --out o",
        ] {
            assert!(!parse(line).unwrap().uses_gateway, "{line}");
        }
        let both = parse("queue drop --all -n mail --data d").err().unwrap();
        assert_eq!(both.kind(), ErrorKind::ArgumentConflict);
    }
}
