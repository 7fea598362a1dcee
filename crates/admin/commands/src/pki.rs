//! `postroad pki`: certificates without Kubernetes.

use rpc::{Role, pki};
use settings::PkiCommand;
use terminal::Failure;

/// Creates a CA or issues a certificate, and prints the result.
pub fn run(command: PkiCommand) -> Result<(), Failure> {
    match command {
        PkiCommand::Init { cluster, out } => {
            pki::init_ca(&cluster, &out).map_err(Failure::failed)?;
            println!(
                "created the CA for cluster {cluster} in {}; leave ca.key in that directory and \
                 keep it secret",
                out.display()
            );
        }
        PkiCommand::Issue {
            role,
            node,
            name,
            read_access,
            ca,
            out,
        } => {
            let grant = match (role, read_access) {
                (_, false) => role.into(),
                (Role::Edge, true) => pki::Grant::EDGE_WITH_READ_ACCESS,
                (_, true) => {
                    return Err(Failure::usage(format!(
                        "--read-access applies only to role edge; remove it for role {role}"
                    )));
                }
            };
            let name = match (role, node, name) {
                (Role::Queue, Some(node), _) => node.to_string(),
                (Role::Queue, None, _) => {
                    return Err(Failure::usage(
                        "a queue node certificate requires the node ID: specify --node N",
                    ));
                }
                (_, Some(_), _) => {
                    return Err(Failure::usage(format!(
                        "--node applies only to queue nodes; use --name for role {role}"
                    )));
                }
                (Role::Tenant, None, name) => {
                    let name = name.unwrap_or_default();
                    resource::parse_dns_label(&name).map_err(|reason| {
                        Failure::usage(format!(
                            "a tenant certificate requires the tenant's namespace as --name: \
                             {reason}"
                        ))
                    })?
                }
                (_, None, name) => name.unwrap_or_else(|| role.to_string()),
            };
            let identity =
                pki::issue_node_certificate(&ca, grant, &name, &out).map_err(Failure::failed)?;
            println!("issued a certificate for {identity} in {}", out.display());
        }
    }
    Ok(())
}
