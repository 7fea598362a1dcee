//! Identifies the Kubernetes ServiceAccount that a token belongs to.

/// The subject prefix of ServiceAccount tokens.
const SERVICE_ACCOUNT_SUBJECT_PREFIX: &str = "system:serviceaccount:";

/// A ServiceAccount of Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceAccount<'a> {
    /// The ServiceAccount's namespace.
    pub namespace: &'a str,
    /// The ServiceAccount's name.
    pub name: &'a str,
}

impl<'a> ServiceAccount<'a> {
    /// Parses a token's subject. Returns `None` if it is not a ServiceAccount.
    pub fn from_subject(subject: &'a str) -> Option<ServiceAccount<'a>> {
        let (namespace, name) = subject
            .strip_prefix(SERVICE_ACCOUNT_SUBJECT_PREFIX)?
            .split_once(':')?;
        let is_whole = !namespace.is_empty() && !name.is_empty() && !name.contains(':');
        is_whole.then_some(ServiceAccount { namespace, name })
    }
}
