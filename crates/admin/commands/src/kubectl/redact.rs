//! Removes mail addresses, keys and credentials from a support bundle. Errs on the side of removing
//! too much.

use serde_json::Value;

const HIDDEN_PLACEHOLDER: &str = "(hidden)";
const ADDRESS: &str = "(address)";
/// Fields whose text is hidden whatever it looks like: addresses may lack a domain, people type
/// passwords as user names, and a webhook's URL may hold a token.
const PRIVATE_FIELDS: [&str; 7] = [
    "verifiers",
    "apiKeyHashes",
    "username",
    "senders",
    "recipients",
    "subject",
    "url",
];
/// Characters, besides white space, that end an unquoted local part.
const LOCAL_PART_DELIMITERS: &str = "<>()[],;:\"";

/// Redacts a JSON document, or a log of JSON or text lines.
pub fn redact_file(content: &str) -> String {
    if let Ok(document) = serde_json::from_str(content) {
        return format!("{:#}\n", redact_json(document));
    }
    let lines = content
        .lines()
        .map(|line| match serde_json::from_str(line) {
            Ok(record) => redact_json(record).to_string(),
            // A plain-text log does not show where a user name ends, so drop the rest of the line.
            Err(_) => match line.split_once("username=") {
                Some((before, _)) => format!(
                    "{}username={HIDDEN_PLACEHOLDER}",
                    redact_mail_addresses(before)
                ),
                None => redact_mail_addresses(line),
            },
        });
    // Redact private keys after joining the lines, because a PEM key spans several.
    keys::redact_keys(&lines.collect::<Vec<_>>().join("\n")).into_owned() + "\n"
}

fn redact_json(value: Value) -> Value {
    match value {
        Value::String(text) => redact_mail_addresses(&keys::redact_keys(&text)).into(),
        Value::Array(items) => items.into_iter().map(redact_json).collect(),
        Value::Object(fields) => {
            let fields = fields.into_iter().map(|(name, mut value)| {
                redact_field_if_private(&name, &mut value);
                (redact_mail_addresses(&name), redact_json(value))
            });
            Value::Object(fields.collect())
        }
        other => other,
    }
}

fn redact_field_if_private(field: &str, value: &mut Value) {
    match (field, value) {
        // kubectl, the operator and other tools keep copies of whole objects in annotations.
        ("annotations" | "podAnnotations", Value::Object(annotations)) => {
            for (name, value) in annotations {
                if !name.starts_with("postroad.dev/") || name.ends_with("/last-declared") {
                    redact_all_strings(value);
                }
            }
        }
        // Injected sidecars may have credentials on their command line.
        ("containers" | "initContainers" | "ephemeralContainers", Value::Array(containers)) => {
            for container in containers {
                if matches!(container["name"].as_str(), Some("postroad" | "operator")) {
                    continue;
                }
                for part in ["command", "args"] {
                    if let Some(words) = container.get_mut(part) {
                        redact_all_strings(words);
                    }
                }
            }
        }
        ("env", Value::Array(variables)) => {
            variables
                .iter_mut()
                .filter_map(|one| one.get_mut("value"))
                .for_each(redact_all_strings);
        }
        (field, value) if PRIVATE_FIELDS.contains(&field) => redact_all_strings(value),
        _ => {}
    }
}

/// Hides every string, and keeps structure and numbers.
fn redact_all_strings(value: &mut Value) {
    match value {
        Value::String(text) => *text = HIDDEN_PLACEHOLDER.into(),
        Value::Array(items) => items.iter_mut().for_each(redact_all_strings),
        Value::Object(fields) => fields.values_mut().for_each(redact_all_strings),
        _ => {}
    }
}

fn redact_mail_addresses(text: &str) -> String {
    // Decode `%40`, because SMTP replies may quote addresses inside URLs.
    let text = text.replace("%40", "@");
    let mut parts = text.split('@');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        // Keep image digests (`name@sha256:...`), which are not addresses.
        if part.starts_with("sha256:") {
            out.push('@');
            out.push_str(part);
            continue;
        }
        out.truncate(local_part_start(&out));
        out.push_str(ADDRESS);
        let in_domain = |c: char| c.is_ascii_alphanumeric() || !c.is_ascii() || "-._".contains(c);
        out.push_str(part.trim_start_matches(in_domain));
    }
    out
}

/// Returns the start of the local part at the end of `text`.
fn local_part_start(text: &str) -> usize {
    let Some(quoted) = text.strip_suffix('"') else {
        let in_atom = |c: char| !c.is_ascii_whitespace() && !LOCAL_PART_DELIMITERS.contains(c);
        let start = text.trim_end_matches(in_atom).len();
        // Keep a leading `from=` or `to=`, which are log field names. Any other `=` may belong to
        // the address's local part.
        let field = ["from=", "to="]
            .into_iter()
            .find(|field| text[start..].starts_with(field));
        return start + field.map_or(0, str::len);
    };
    // A log may have escaped the quotes: the opening one is escaped like the closing one.
    let escapes = |text: &str| text.len() - text.trim_end_matches('\\').len();
    let depth = escapes(quoted);
    let mut quotes = quoted.rmatch_indices('"');
    let opening = quotes.find(|(at, _)| escapes(&quoted[..*at]) == depth);
    opening.map_or(0, |(at, _)| at - depth)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn addresses_of_every_form_are_removed_from_text_and_json() {
        for address in [
            "bob@example.org",
            "o'neil+tag@example.org",
            "SRS0=a=b=example.net=bob@example.org",
            "jörg@bücher.example",
            "bob%40example.org",
            r#""bob smith"@example.org"#,
            r#""bob \"b@c\" smith"@example.org"#,
            r#"\"bob smith\"@example.org"#,
        ] {
            let reply = format!("550 <{address}>, {address} unknown");
            let redacted = "550 <(address)>, (address) unknown";
            assert_eq!(redact_file(&reply).trim(), redacted, "{address}");
            let log = |reply: &str| format!("started\n{}\n", json!({"reply": reply}));
            assert_eq!(redact_file(&log(&reply)), log(redacted), "{address}");
            assert_eq!(
                redact_file(&format!("id=1 to={address}")),
                "id=1 to=(address)\n"
            );
        }
    }

    #[test]
    fn only_credentials_are_redacted() {
        let object = json!({
            "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "hunter2", "postroad.dev/phase": "Active"},
            "spec": {"verifiers": ["hunter2"], "env": [{"name": "PROXY", "value": "hunter2"}]},
            "url": "https://hooks.example/hunter2",
            "image": "postroad@sha256:0123", "recipients": 17,
        });
        let redacted = redact_file(&object.to_string());
        assert!(!redacted.contains("hunter2"), "{redacted}");
        for kept in ["Active", "PROXY", "postroad@sha256:0123", "17"] {
            assert!(redacted.contains(kept), "{redacted}");
        }
        assert_eq!(
            redact_file("login failed username=my secret"),
            "login failed username=(hidden)\n"
        );
    }

    #[test]
    fn settings_of_other_tools_are_removed() {
        let object = json!({
            "template": {"podAnnotations": {"agent.example/key": "hunter2"}},
            "containers": [{"name": "postroad", "args": ["--pki"]}, {"name": "agent", "args": ["--key=hunter2"]}],
        });
        let redacted = redact_file(&object.to_string());
        assert!(!redacted.contains("hunter2"), "{redacted}");
        assert!(redacted.contains("--pki"), "{redacted}");
    }

    #[test]
    fn a_private_key_is_removed_from_text_and_json() {
        let (now, life) = (
            std::time::SystemTime::now(),
            std::time::Duration::from_secs(60),
        );
        let key = rpc::pki::generate_ca("test", now, life).unwrap().key;
        for content in [format!("error: {key}"), json!({"error": key}).to_string()] {
            let redacted = redact_file(&content);
            let mut body = key.lines().filter(|line| !line.starts_with('-'));
            assert!(body.all(|line| !redacted.contains(line)), "{redacted}");
        }
    }
}
