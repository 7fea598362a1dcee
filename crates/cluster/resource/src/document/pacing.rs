//! The delivery rate settings in a RelayCluster's config document.

/// A RelayCluster's overrides of the providers and reply rules that are built into each node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PacingBody {
    /// Additional mailbox providers, and overrides of built-in ones.
    #[prost(message, repeated, tag = "1")]
    pub providers: Vec<MailboxProviderBody>,
    /// Tenants with a weight or limits.
    #[prost(message, repeated, tag = "2")]
    pub tenants: Vec<TenantPacingBody>,
    /// Rules that come before the built-in ones, in order.
    #[prost(message, repeated, tag = "3")]
    pub replies: Vec<ReplyRuleBody>,
    /// The built-in rules do not apply.
    #[prost(bool, tag = "4")]
    pub without_built_in_replies: bool,
}

/// A mailbox provider.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MailboxProviderBody {
    /// The provider's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Suffixes of the provider's MX host names, as lower-case A-labels. Empty uses the built-in
    /// suffixes.
    #[prost(string, repeated, tag = "2")]
    pub mx: Vec<String>,
    /// The provider's limits, if any are set.
    #[prost(message, optional, tag = "3")]
    pub limits: Option<SharedLimitsBody>,
    /// Messages per connection. 0 uses the built-in value.
    #[prost(uint32, tag = "4")]
    pub messages_per_connection: u32,
}

/// Limits shared by all delivery nodes. 0 means no limit, and absent means not set.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SharedLimitsBody {
    /// Maximum open connections.
    #[prost(uint32, optional, tag = "1")]
    pub connections: Option<u32>,
    /// Messages per second.
    #[prost(uint32, optional, tag = "2")]
    pub messages_per_second: Option<u32>,
    /// Messages per hour.
    #[prost(uint32, optional, tag = "3")]
    pub messages_per_hour: Option<u32>,
}

/// A tenant's scheduling weight and delivery limits.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TenantPacingBody {
    /// The tenant's namespace.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The tenant's scheduling weight, at least 1.
    #[prost(uint32, tag = "2")]
    pub weight: u32,
    /// The tenant's limits, if any.
    #[prost(message, optional, tag = "3")]
    pub limits: Option<SharedLimitsBody>,
}

/// A rule that maps matching SMTP replies to an action.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ReplyRuleBody {
    /// The rule's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The provider that the rule applies to. Empty matches any next hop.
    #[prost(string, tag = "2")]
    pub provider: String,
    /// Reply code patterns, such as `421` or `4xx`. Empty matches any.
    #[prost(string, repeated, tag = "3")]
    pub codes: Vec<String>,
    /// Enhanced status code patterns, such as `4.7.28` or `4.7.*`. Empty matches any or none.
    #[prost(string, repeated, tag = "4")]
    pub enhanced: Vec<String>,
    /// Phrases to match in the reply text, in lower case with single spaces. Empty matches any
    /// text.
    #[prost(string, repeated, tag = "5")]
    pub text: Vec<String>,
    /// The action for a matching reply: 1 SlowDown, 2 FewerConnections, 3 PauseProvider, 4
    /// PauseSender, 5 RetryLater, 6 Return, 7 Suppress.
    #[prost(uint32, tag = "6")]
    pub action: u32,
    /// Pause length in seconds. 0 uses the action's default.
    #[prost(uint32, tag = "7")]
    pub pause_seconds: u32,
}
