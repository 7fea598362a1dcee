//! `postroad check`: validates and summarizes a resource directory before nodes use it.

mod preview;

use std::path::Path;

use config::SecretReader;
use resource::{Catalog, CompiledResources, HostnameCandidates};
use settings::{Check, Output};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::sanitize_for_terminal;

use crate::account::missing_http_listener_warning;
use crate::summary::directory::{self, SigningKeyInfo};
use crate::summary::rewriting;

/// Compiles the directory and prints a summary with warnings, or the outcome for one message.
pub fn run(settings: Check) -> Result<(), Failure> {
    let (mut compiled, mut notes) =
        config::compile_dir(&settings.files).map_err(Failure::failed)?;
    // The salt is irrelevant, because no logins are verified here.
    let secrets = SecretReader::new(&settings.files, b"").read(&mut compiled);
    if !secrets.alias_faults.is_empty() {
        return Err(Failure::Failed(secrets.alias_faults.join("\n")));
    }
    if let Some(from) = &settings.from {
        return preview::run(&settings, from, &compiled.to_catalog());
    }
    notes.extend(secrets.faults.into_iter().chain(secrets.alias_warnings));
    notes.extend(secrets.sharing_warnings);
    let (signing, warnings) = collect_keys_and_warnings(&settings.files, &compiled, notes);
    match settings.output {
        Output::Json => print_json(&directory::summary_json(&compiled, &signing, &warnings)),
        Output::Table => {
            for line in directory::summary_lines(&compiled, &signing) {
                println!("{}", sanitize_for_terminal(&line));
            }
            for warning in warnings {
                println!("warning: {}", sanitize_for_terminal(&warning));
            }
        }
    }
    Ok(())
}

/// Returns the signing keys, and warnings about settings that are valid but probably unintended.
fn collect_keys_and_warnings<'a>(
    dir: &Path,
    compiled: &'a CompiledResources,
    notes: Vec<String>,
) -> (Vec<SigningKeyInfo<'a>>, Vec<String>) {
    let mut warnings = notes;
    warnings.extend(compiled.warnings.iter().map(ToString::to_string));
    let mut signing = Vec::new();
    for key in &compiled.keys {
        match config::read_dkim_key(dir, key) {
            Ok((_, public)) => signing.push(SigningKeyInfo { key, public }),
            Err(fault) => warnings.push(format!(
                "mail from {} is not signed with selector {}: {fault}",
                key.domain, key.selector
            )),
        }
    }
    let catalog = compiled.to_catalog();
    if catalog.relays_nothing() {
        warnings.push("all mail is rejected: no inbound RelayDomain, allowed sender network or account is configured".into());
    }
    warnings.extend(unqualified_name_warnings(&catalog));
    warnings.extend(forbidden_webhook_warnings(&catalog));
    warnings.extend(rewriting::warnings(&catalog));
    if catalog
        .accounts()
        .any(|account| !account.api_keys.is_empty())
    {
        warnings.extend(missing_http_listener_warning(compiled).map(String::from));
    }
    let postmaster = catalog
        .edge_settings()
        .and_then(|edge| edge.postmaster.as_ref());
    if postmaster.is_none() {
        warnings.push(
            "mail to Postmaster is rejected, which violates RFC 5321 section 4.5.1; set spec.postmaster in the EdgePool to the address that should receive it"
                .into(),
        );
    }
    (signing, warnings)
}

/// Returns warnings for configured host names that are ignored because they are not public, fully
/// qualified names.
fn unqualified_name_warnings(catalog: &Catalog) -> Vec<String> {
    let cluster = HostnameCandidates {
        cluster: catalog.hostname(),
        ..HostnameCandidates::default()
    };
    let of_pool = |pool| HostnameCandidates {
        pool,
        ..HostnameCandidates::default()
    };
    let declared = [
        ("RelayCluster, spec.hostname", cluster),
        ("EdgePool, spec.hostname", of_pool(catalog.edge_hostname())),
        (
            "DeliveryPool, spec.egress.hostname",
            of_pool(catalog.delivery_hostname()),
        ),
    ];
    let unknown = |(field, names): (&str, HostnameCandidates<'_>)| {
        let name = names.cluster.or(names.pool)?;
        let text = format!(
            "{field}: {name} is ignored because it is not a public, fully qualified hostname; use a name like mail.example.org"
        );
        (!names.select_preferred().qualified).then_some(text)
    };
    declared.into_iter().filter_map(unknown).collect()
}

/// Returns a warning for each webhook whose URL has an IP address that delivery nodes will not
/// call. Hostnames are not resolved, because the delivery nodes may get other answers.
fn forbidden_webhook_warnings(catalog: &Catalog) -> Vec<String> {
    let warnings = catalog.event_sinks().filter_map(|webhook| {
        let url = net::http::Url::parse_allowing_http(&webhook.url).ok()?;
        let addresses = [url.host_ip()?];
        let networks = catalog.webhook_networks();
        let error = net::guard::check_webhook_addresses(&addresses, url.secure, networks).err()?;
        Some(format!("EventSink {}: {error}", webhook.name))
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The README's example must cause no warnings, and must accept mail to Postmaster.
    #[test]
    fn example_config_has_no_warnings() {
        let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/examples/relay");
        let (compiled, notes) = config::compile_dir(&example).unwrap();
        assert_eq!(
            collect_keys_and_warnings(&example, &compiled, notes).1,
            [""; 0]
        );
        let catalog = compiled.to_catalog();
        let edge = catalog.edge_settings().unwrap();
        assert_eq!(edge.postmaster.as_deref(), Some("postmaster@example.com"));
        // The example declares the postmaster's domain as inbound, so it accepts mail from any
        // sender.
        assert!(catalog.inbound_settings_for("example.com").is_some());
        let nothing = CompiledResources::default();
        assert_eq!(
            collect_keys_and_warnings(&example, &nothing, vec![])
                .1
                .len(),
            2
        );
    }

    #[test]
    fn warns_about_unqualified_hostnames() {
        let warnings_for = |cluster: &str, pool: &str| {
            let text = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: postroad}}\nspec: {{hostname: {cluster}}}\n---\n\
                 apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: d}}\nspec: {{egress: {{hostname: {pool}}}}}\n"
            );
            let catalog =
                resource::compile_files_to_catalog(vec![("r.yaml".into(), text)]).unwrap();
            unqualified_name_warnings(&catalog)
        };
        assert_eq!(warnings_for("mail.example.org", "out.mail.svc"), [""; 0]);
        let both = warnings_for("relay.mail.svc", "relay");
        assert!(
            both[0].starts_with("RelayCluster, spec.hostname: "),
            "{both:?}"
        );
        assert!(both[1].contains("hostname: relay is ignored"), "{both:?}");
    }

    #[test]
    fn warns_about_a_webhook_at_a_private_address_until_it_is_allowed() {
        let warnings_for = |networks: &str| {
            let text = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: postroad}}\nspec: {{access: {{sinkNetworks: [{networks}]}}}}\n---\n\
                 apiVersion: postroad.dev/v1alpha1\nkind: EventSink\nmetadata: {{name: orders}}\nspec: {{url: 'http://127.0.0.1:9000/', secretName: hook}}\n"
            );
            let catalog =
                resource::compile_files_to_catalog(vec![("r.yaml".into(), text)]).unwrap();
            forbidden_webhook_warnings(&catalog)
        };
        let warning = warnings_for("10.0.0.0/8").remove(0);
        assert!(warning.contains("127.0.0.1 is private"), "{warning}");
        assert_eq!(warnings_for("127.0.0.0/8"), [""; 0]);
    }

    #[test]
    fn missing_or_invalid_key_warning_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let text = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: d}\n\
                    spec: {domain: a.example, outbound: {networks: [10.0.0.0/8], dkim: {mode: Imported, keys: [{selector: s1, secretName: mail}]}}}\n";
        std::fs::write(dir.path().join("d.yaml"), text).unwrap();
        let warnings_for = || {
            let (compiled, notes) = config::compile_dir(dir.path()).unwrap();
            collect_keys_and_warnings(dir.path(), &compiled, notes)
                .1
                .remove(0)
        };
        let file = dir.path().join("secrets/mail/private.key");
        let missing = warnings_for();
        assert!(
            missing.starts_with("mail from a.example is not signed with selector s1: "),
            "{missing}"
        );
        assert!(missing.contains(file.to_str().unwrap()), "{missing}");
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, "no key").unwrap();
        assert!(warnings_for().contains("private.key"), "{}", warnings_for());
        // The test key and DNS record come from RFC 8463 appendix A.2.
        let key = "MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g";
        std::fs::write(&file, key).unwrap();
        let (compiled, notes) = config::compile_dir(dir.path()).unwrap();
        let (signing, _) = collect_keys_and_warnings(dir.path(), &compiled, notes);
        let lines = directory::summary_lines(&compiled, &signing).join("\n");
        let record = "s1._domainkey.a.example must be: v=DKIM1; k=ed25519; p=11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=";
        assert!(lines.contains(record), "{lines}");
    }
}
