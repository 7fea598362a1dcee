//! What the operator's settings let a namespace use beyond its own objects. Pure.
//!
//! A namespace administrator writes every field of a RelayCluster, so no such field can grant
//! anything outside the namespace.

use std::str::FromStr;

/// Prefix of a grantee that stands for the tenants of a namespace's RelayClusters.
const TENANTS_PREFIX: &str = "tenants-of:";
/// What clap prints after a value that is no grant.
const SYNTAX: &str =
    "expected NAME=NAMESPACE or NAME=tenants-of:NAMESPACE in lower case, such as shop.example=mail";

/// Lets a namespace use something that the whole Kubernetes cluster shares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The name of what may be used.
    pub name: String,
    grantee: Grantee,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Grantee {
    /// The resources in this namespace.
    Namespace(String),
    /// The resources that a RelayCluster in this namespace accepts.
    TenantsOf(String),
}

impl Grant {
    /// Returns whether the grant is for a resource in `namespace` whose RelayCluster is in
    /// `cluster_namespace`.
    pub fn covers(&self, namespace: &str, cluster_namespace: &str) -> bool {
        match &self.grantee {
            Grantee::Namespace(granted) => granted == namespace,
            Grantee::TenantsOf(granted) => granted == cluster_namespace,
        }
    }
}

impl FromStr for Grant {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Grant, &'static str> {
        let (name, grantee) = text.trim().split_once('=').ok_or(SYNTAX)?;
        let name = name.strip_suffix('.').unwrap_or(name);
        let tenants_of = grantee.strip_prefix(TENANTS_PREFIX);
        let is_label = |label: &str| {
            let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
            !label.is_empty() && label.chars().all(is_allowed)
        };
        if !name.split('.').all(is_label) || !is_label(tenants_of.unwrap_or(grantee)) {
            return Err(SYNTAX);
        }
        Ok(Grant {
            name: name.into(),
            grantee: match tenants_of {
                Some(namespace) => Grantee::TenantsOf(namespace.into()),
                None => Grantee::Namespace(grantee.into()),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_is_for_one_namespace_or_for_the_tenants_of_one() {
        let own: Grant = "shop.example.=shop".parse().unwrap();
        assert_eq!(own.name, "shop.example");
        assert!(own.covers("shop", "mail") && !own.covers("other", "shop"));
        let tenants: Grant = "shop.example=tenants-of:mail".parse().unwrap();
        assert!(tenants.covers("shop", "mail") && !tenants.covers("mail", "shop"));
        for text in [
            "a",
            "a=",
            "=a",
            ".=a",
            "a=*",
            "*.a=b",
            "A=b",
            "a=tenants-of:",
        ] {
            assert!(text.parse::<Grant>().is_err(), "{text}");
        }
    }
}
