//! One-click unsubscribe (RFC 8058): which mail gets links, and where they lead.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use message::Mailbox;

use crate::catalog::Catalog;
use crate::document::UnsubscribeBody;
use crate::domain_settings::OutboundDomainSettings;
use crate::encode::FieldErrorCollector;
use crate::kind::UnsubscribeSpec;
use crate::validate::{DomainError, parse_dns_label, parse_domain};

/// Maximum classes with links in one RelayDomain, the same as in a webhook's filter.
const UNSUBSCRIBE_CLASSES_MAX: usize = 32;

/// How the mail of one domain gets unsubscribe links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsubscribeSettings {
    /// The scheme, host and port of the links, without a trailing slash.
    pub url: String,
    /// The traffic classes whose mail gets links.
    pub classes: Vec<String>,
    /// The domain's archive address. Copies sent there get no link, because a click on it would
    /// suppress the archive address.
    pub archive: Option<Mailbox>,
}

/// The unsubscribe settings of all domains.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnsubscribeIndex {
    /// Keyed by the `domain` of the RelayDomain.
    by_domain: BTreeMap<Arc<str>, Arc<UnsubscribeSettings>>,
    classes_by_tenant: HashMap<Arc<str>, HashSet<String>>,
}

impl UnsubscribeIndex {
    pub(crate) fn add(&mut self, domain: &Arc<str>, outbound: &OutboundDomainSettings) {
        let Some(UnsubscribeBody { url, classes }) = outbound.unsubscribe.clone() else {
            return;
        };
        let of_tenant = self.classes_by_tenant.entry(outbound.tenant.clone());
        of_tenant.or_default().extend(classes.iter().cloned());
        let rules = outbound.sender_rules.as_ref();
        let settings = UnsubscribeSettings {
            url,
            classes,
            archive: rules.and_then(|rules| rules.archive.clone()),
        };
        self.by_domain.insert(domain.clone(), Arc::new(settings));
    }
}

impl Catalog {
    /// Returns true if any of the tenant's domains has unsubscribe links for this class. Unlike
    /// [`Catalog::unsubscribe_settings`], this needs nothing from the message's header.
    pub fn class_has_unsubscribe_links(&self, tenant: &str, class: &str) -> bool {
        let classes = self.unsubscribe.classes_by_tenant.get(tenant);
        classes.is_some_and(|classes| classes.contains(class))
    }

    /// Returns the settings for a tenant's mail of one class from `sender_domain` (lowercase
    /// A-labels), or `None` if that mail gets no links.
    pub fn unsubscribe_settings(
        &self,
        tenant: &str,
        class: &str,
        sender_domain: &str,
    ) -> Option<&Arc<UnsubscribeSettings>> {
        let declared = self.declarations.outbound_declaration_for(sender_domain)?;
        let settings = self.unsubscribe.by_domain.get(&declared.domain)?;
        let has_class = settings.classes.iter().any(|one| one == class);
        (has_class && *declared.tenant == *tenant).then_some(settings)
    }

    /// Returns the declared domains that have unsubscribe links, sorted.
    pub fn unsubscribe_domains(&self) -> impl Iterator<Item = (&str, &UnsubscribeSettings)> {
        let all = self.unsubscribe.by_domain.iter();
        all.map(|(domain, settings)| (&**domain, &**settings))
    }
}

/// Validates `outbound.unsubscribe` and encodes it.
pub(crate) fn encode_unsubscribe(
    check: &mut FieldErrorCollector,
    spec: &UnsubscribeSpec,
) -> UnsubscribeBody {
    let url = check.ok_or_record("spec.outbound.unsubscribe.url", parse_base_url(&spec.url));
    let field = "spec.outbound.unsubscribe.classes";
    if spec.classes.is_empty() {
        let text = "list the traffic classes whose mail gets unsubscribe links, such as [news]";
        check.add_error(field, text);
    }
    UnsubscribeBody {
        url: url.unwrap_or_default(),
        classes: check.parse_each(field, UNSUBSCRIBE_CLASSES_MAX, &spec.classes, |text| {
            parse_dns_label(text)
        }),
    }
}

/// An invalid `outbound.unsubscribe.url`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum BaseUrlError {
    #[error(
        "the URL must begin with https://, like https://mail.shop.example; mailbox providers \
         ignore other links"
    )]
    Scheme,
    #[error("the URL may have only a host and a port, like https://mail.shop.example:8443")]
    NotOnlyHost,
    #[error("invalid port in the URL: expected a number from 1 to 65535")]
    Port,
    #[error(transparent)]
    Host(#[from] DomainError),
}

/// Returns the URL in a form that can be written into a header field as it is.
fn parse_base_url(text: &str) -> Result<String, BaseUrlError> {
    let authority = text.strip_prefix("https://").ok_or(BaseUrlError::Scheme)?;
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    if authority.contains(['/', '?', '#', '@']) {
        return Err(BaseUrlError::NotOnlyHost);
    }
    let Some((host, port)) = authority.rsplit_once(':') else {
        return Ok(format!("https://{}", parse_domain(authority)?));
    };
    match port.parse::<u16>() {
        Ok(port @ 1..) => Ok(format!("https://{}:{port}", parse_domain(host)?)),
        _ => Err(BaseUrlError::Port),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn domain_file(tenant: &str, domain: &str, unsubscribe: &str) -> (String, String) {
        let text = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
             metadata: {{name: d, namespace: {tenant}}}\n\
             spec: {{domain: '{domain}', outbound: {{unsubscribe: {unsubscribe}}}}}\n"
        );
        (format!("{tenant}.yaml"), text)
    }

    #[test]
    fn the_url_is_only_an_https_host_and_port() {
        for (text, expected) in [
            ("https://Mail.example/", "https://mail.example"),
            (
                "https://b\u{fc}cher.example:8443",
                "https://xn--bcher-kva.example:8443",
            ),
        ] {
            assert_eq!(parse_base_url(text).as_deref(), Ok(expected));
        }
        for text in [
            "http://a.example",
            "https://",
            "https://a.example/u",
            "https://a.example?x",
            "https://me@a.example",
            "https://a.example:0",
            "https://a.example>",
            "https://a.example\r\nBcc",
        ] {
            assert!(parse_base_url(text).is_err(), "{text}");
        }
    }

    #[test]
    fn links_are_for_one_tenant_domain_and_class() {
        let files = vec![
            domain_file(
                "shop",
                "*.shop.example",
                "{url: 'https://s.example', classes: [news]}",
            ),
            domain_file(
                "blog",
                "blog.example",
                "{url: 'https://b.example', classes: [posts]}",
            ),
        ];
        let catalog = crate::compile_files_to_catalog(files).unwrap();
        let url = |tenant, class, domain| {
            let settings = catalog.unsubscribe_settings(tenant, class, domain);
            settings.map(|settings| settings.url.as_str())
        };
        assert_eq!(
            url("shop", "news", "a.shop.example"),
            Some("https://s.example")
        );
        assert_eq!(url("shop", "default", "a.shop.example"), None);
        assert_eq!(url("shop", "posts", "blog.example"), None);
        assert!(catalog.class_has_unsubscribe_links("blog", "posts"));
        assert!(!catalog.class_has_unsubscribe_links("blog", "news"));
    }

    #[test]
    fn classes_are_required() {
        let file = domain_file(
            "shop",
            "shop.example",
            "{url: 'https://s.example', classes: []}",
        );
        let error = crate::compile_files_to_catalog(vec![file]).unwrap_err();
        assert!(error.to_string().contains("unsubscribe.classes"), "{error}");
    }

    #[test]
    fn links_need_upgraded_nodes() {
        let unsubscribe = serde_json::json!({"url": "https://s.example", "classes": ["news"]});
        let outbound = serde_json::json!({"hideClient": true, "unsubscribe": unsubscribe});
        let spec = serde_json::json!({"domain": "shop.example", "outbound": outbound});
        let kind = crate::DocumentKind::RelayDomain;
        let needed = crate::FeatureLevelRequirement::for_spec(kind, &spec).unwrap();
        assert_eq!(needed.feature_level, 6);
    }
}
