//! `kubectl postroad dns DOMAIN`: prints a domain's required DNS records, for zone files and for
//! providers' web forms.
//!
//! The RelayDomain is fetched with the kubectl in `PATH`, which invoked this plugin and already
//! knows the cluster, context and credentials. A built-in Kubernetes client would double the
//! program's dependencies.

use std::process::{Output, Stdio};

use resource::{
    DnsPublishMode, DnsPurpose, DnsRecord, DnsState, RelayDomainSpec, RelayDomainStatus, dkim,
};
use serde::{Deserialize, Serialize};
use terminal::{Failure, table};

/// Maximum bytes in one string of a TXT record. Longer values must be split in a zone file.
const STRING_BYTES_MAX: usize = 255;

/// A list of RelayDomains as returned by kubectl.
#[derive(Debug, Deserialize)]
struct List {
    items: Vec<Item>,
}

#[derive(Debug, Deserialize)]
struct Item {
    metadata: Metadata,
    spec: RelayDomainSpec,
    #[serde(default)]
    status: RelayDomainStatus,
}

#[derive(Debug, Deserialize)]
struct Metadata {
    namespace: String,
    name: String,
}

/// Prints the domain's DNS records.
///
/// # Errors
/// Exit code 3 if kubectl fails, 1 if there is no such RelayDomain.
pub async fn run(settings: settings::DomainRecords) -> Result<(), Failure> {
    let namespace_args = match &settings.namespace {
        Some(namespace) => vec!["--namespace", namespace],
        None => vec!["--all-namespaces"],
    };
    let output = tokio::process::Command::new("kubectl")
        .args(["get", "relaydomains.postroad.dev", "--output=json"])
        .args(namespace_args)
        .args(crate::kubectl::flags())
        .stdin(Stdio::null())
        .output()
        .await
        .map_err(|error| {
            Failure::Unreachable(format!(
                "cannot start kubectl: {error}; check that kubectl is installed and in PATH"
            ))
        })?;
    let items = parse_kubectl_output(&output, settings.namespace.is_none())?;
    let domain = settings.domain.trim_end_matches('.').to_ascii_lowercase();
    let own: Vec<&Item> = items
        .iter()
        .filter(|item| item.spec.domain == domain)
        .collect();
    if own.is_empty() {
        return Err(Failure::Failed(format!(
            "no RelayDomain found for {domain}; list them with `kubectl get relaydomains --all-namespaces`"
        )));
    }
    for item in own {
        match settings.output {
            settings::Output::Json => println!("{}", format_records_json(item)?),
            _ => print!("{}", text(item)),
        }
    }
    Ok(())
}

fn parse_kubectl_output(output: &Output, all_namespaces: bool) -> Result<Vec<Item>, Failure> {
    if !output.status.success() {
        let hint = if all_namespaces {
            "; if you do not have access to all namespaces, specify one with --namespace"
        } else {
            ""
        };
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(Failure::Unreachable(format!(
            "kubectl: {}{hint}",
            stderr.trim()
        )));
    }
    let list: List = serde_json::from_slice(&output.stdout).map_err(|error| {
        Failure::Failed(format!(
            "the output of kubectl is not a list of RelayDomains: {error}"
        ))
    })?;
    Ok(list.items)
}

/// A record for JSON output, with its text both whole and split for a zone file.
#[derive(Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    record: &'a DnsRecord,
    split: Vec<String>,
}

/// Formats one of a record's values for a zone file. CNAME and MX values end in a name.
fn zone_file_data(record: &DnsRecord, value: &str) -> String {
    if record.type_ == "TXT" {
        dkim::format_zone_txt(value)
    } else {
        format!("{value}.")
    }
}

fn format_records_json(item: &Item) -> Result<String, Failure> {
    let records: Vec<Shown<'_>> = item
        .status
        .dns_records
        .iter()
        .map(|record| Shown {
            record,
            split: record
                .values
                .iter()
                .map(|value| zone_file_data(record, value))
                .collect(),
        })
        .collect();
    serde_json::to_string_pretty(&records).map_err(Failure::failed)
}

fn text(item: &Item) -> String {
    let (namespace, name) = (&item.metadata.namespace, &item.metadata.name);
    let mut out = format!("{} (RelayDomain {namespace}/{name})\n", item.spec.domain);
    if item.status.dns_records.is_empty() {
        out += "  no DNS records yet: the operator has not processed this RelayDomain, or it needs \
             no records\n";
    }
    let outbound = item.spec.outbound.as_ref();
    match outbound.and_then(|outbound| Some(outbound.dns.as_ref()?.mode)) {
        Some(DnsPublishMode::Direct) => out += "  the operator publishes these records\n",
        Some(DnsPublishMode::Delegated) => {
            out += "  create these records once; the operator publishes their targets\n";
        }
        None => {}
    }
    for record in &item.status.dns_records {
        let state = match record.state {
            DnsState::Present => "published",
            DnsState::Missing => "missing",
            DnsState::Mismatch => "published value differs",
            DnsState::Unknown => "unknown",
        };
        out += &format!(
            "\n{} {} ({:?}: {state})\n",
            record.name, record.type_, record.purpose
        );
        for value in &record.values {
            out += &format!("  value:       {value}\n");
            if value.len() > STRING_BYTES_MAX {
                out += "  Paste the value unchanged into a DNS provider's web form. A zone file needs strings of at most 255 bytes:\n";
            }
            out += &format!(
                "  zone file:   {}. {} {}\n",
                record.name,
                record.type_,
                zone_file_data(record, value)
            );
        }
        let others = record
            .observed
            .iter()
            .filter(|found| !record.values.contains(found));
        for found in others {
            out += &format!("  found:       {}\n", table::sanitize_for_terminal(found));
        }
        if record.purpose == DnsPurpose::SPF && record.state == DnsState::Mismatch {
            out += "  A name must have only one SPF record. If it has one, add this term to it \
                 instead:\n";
            let term = record
                .values
                .concat()
                .replace("v=spf1 redirect=", "include:");
            out += &format!("  term:        {term}\n");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_record_is_shown_whole_and_split_for_zone_files() {
        let long = format!("v=DKIM1; k=rsa; p={}", "A".repeat(392));
        let list = serde_json::json!({"items": [{
            "metadata": {"namespace": "mail", "name": "example"},
            "spec": {"domain": "example.com", "outbound": {}},
            "status": {"dnsRecords": [{
                "name": "pr20260101a._domainkey.example.com", "type": "TXT", "values": [long],
                "observed": ["v=DKIM1; p="], "purpose": "DKIM", "state": "Mismatch",
            }, {
                "name": "_dmarc.example.com", "type": "CNAME", "values": ["dmarc.relay.example"],
                "purpose": "DMARC", "state": "Missing",
            }, {
                "name": "example.com", "type": "TXT",
                "values": ["v=spf1 redirect=spf.relay.example"],
                "observed": ["v=spf1 mx -all"], "purpose": "SPF", "state": "Mismatch",
            }]},
        }]});
        let output = Output {
            status: std::os::unix::process::ExitStatusExt::from_raw(0),
            stdout: list.to_string().into_bytes(),
            stderr: Vec::new(),
        };
        let items = parse_kubectl_output(&output, true).expect("a list");
        let shown = text(&items[0]);
        assert!(shown.contains(&format!("value:       {long}\n")), "{shown}");
        let zone = shown
            .lines()
            .find(|line| line.contains("zone file: "))
            .expect("shown");
        let strings: Vec<&str> = zone.split('"').skip(1).step_by(2).collect();
        assert_eq!(strings.concat(), long);
        assert!(strings.len() == 2 && strings.iter().all(|string| string.len() <= 255));
        let alias = "_dmarc.example.com. CNAME dmarc.relay.example.\n";
        assert!(shown.contains(alias), "{shown}");
        assert!(shown.contains(" include:spf.relay.example\n"), "{shown}");
        assert!(shown.contains("found:       v=DKIM1; p=\n"), "{shown}");
        assert!(
            format_records_json(&items[0])
                .expect("JSON")
                .contains("\"split\"")
        );
    }

    #[test]
    fn kubectl_error_is_passed_on() {
        let output = Output {
            status: std::os::unix::process::ExitStatusExt::from_raw(256),
            stdout: Vec::new(),
            stderr: b"error: forbidden\n".to_vec(),
        };
        let Err(Failure::Unreachable(format_records_text)) = parse_kubectl_output(&output, true)
        else {
            panic!("it failed");
        };
        assert!(
            format_records_text.contains("forbidden")
                && format_records_text.contains("--namespace"),
            "{format_records_text}"
        );
    }
}
