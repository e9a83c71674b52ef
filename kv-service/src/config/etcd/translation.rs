//! Converts the values of etcd's flags into flags of `kvd run`, and supplies etcd's defaults.

use std::collections::BTreeMap;
use std::mem;
use std::path::Path;
use std::time::Duration;

use humantime::format_duration;

use super::cluster::{
    self, ADVERTISE_PEER_URLS, DEFAULT_PEER, DEFAULT_TOKEN, INITIAL_CLUSTER, Members, reachable, urls,
};
use super::directory;
use super::flag_values::{FlagValues, is_kvd_switch};
use super::syntax::{Kind, boolean, duration};
use super::table::{self, Treatment};
use crate::config::{RequestLimits, Url};
use crate::store::bcrypt;

const DEFAULT_CLIENT: &str = "http://localhost:2379";
const DEFAULT_QUOTA: i128 = 2 << 30;
const DEFAULT_TOKEN_TTL: Duration = Duration::from_mins(5);
const DEFAULT_PROGRESS_INTERVAL: Duration = Duration::from_mins(10);
const MAX_ELECTION_MILLIS: i128 = 50_000;

/// Feature gates that are safe to ignore. Unknown gates are rejected, because they might restrict access.
const FEATURE_GATES: [&str; 11] = [
    "AllAlpha",
    "AllBeta",
    "CompactHashCheck",
    "FastLeaseKeepAlive",
    "InitialCorruptCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "PriorityRequest",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

/// Pairs of a `kvd run` flag and the translated setting that it overrides.
const REPLACES: [(&str, &str); 4] = [
    ("client", "listen-client"),
    ("peer", "listen-peer"),
    ("advertise-client", "client-urls"),
    ("advertise-peer", "peer-urls"),
];

/// `kvd run` settings translated from an etcd configuration.
#[derive(Debug, Default)]
pub(in crate::config) struct Translation {
    /// The command-line argument and its origin, keyed by kvd setting name.
    settings: BTreeMap<String, (String, String)>,
    /// A warning for each setting that is ignored or behaves differently than in etcd.
    pub(in crate::config) warnings: Vec<String>,
}

impl Translation {
    pub(super) fn new(mut values: FlagValues) -> Result<Self, String> {
        let mut this = Self { warnings: mem::take(&mut values.warnings), ..Self::default() };
        let (values, dir) = (&values, cluster::dir(&values));
        let is_initialised = directory::is_initialised(Path::new(&dir));
        this.set("name", cluster::name(values), values.origin("name"));
        this.set("dir", dir, values.origin("data-dir"));
        this.set("max-request-bytes", 1536 << 10, values.origin("max-request-bytes"));
        this.set("max-txn-ops", 128, values.origin("max-txn-ops"));
        this.set("max-learners", 1, values.origin("max-learners"));
        this.set("cluster-token", DEFAULT_TOKEN, values.origin("initial-cluster-token"));
        this.enable("etcd-membership", "as in etcd".into());
        this.enable("metrics-without-login", "as in etcd".into());
        this.enable("etcd-snapshots", "as in etcd".into());
        this.enable("etcd-folder", "as in etcd".into());
        if let Some(dir) = values.text("wal-dir") {
            this.set("etcd-wal-dir", dir, values.origin("wal-dir"));
            this.warnings.push(format!(
                "{} is used only to take over etcd's data: kvd keeps its log in the data directory",
                values.origin("wal-dir")
            ));
        }
        this.apply_table(values, is_initialised)?;
        this.cap_limits(values);
        this.set_client_urls(values)?;
        this.set_peer_urls(values, is_initialised)?;
        this.set_timing(values)?;
        this.set_history(values)?;
        this.set_token_ttl(values)?;
        this.set_bcrypt_cost(values);
        this.set_logging(values);
        check_feature_gates(values)?;
        this.add_kvd_flags(values)?;
        Ok(this)
    }

    fn add_kvd_flags(&mut self, values: &FlagValues) -> Result<(), String> {
        for (setting, replaced) in REPLACES {
            if values.kvd_flags.contains_key(setting) {
                self.settings.remove(replaced);
            }
        }
        for (setting, text) in &values.kvd_flags {
            let origin = format!("flag --{setting}");
            if is_kvd_switch(setting) != Some(true) {
                self.set(setting, text, origin);
            } else if boolean(text).ok_or_else(|| format!("{origin} is {text:?} (expected true or false)"))? {
                self.enable(setting, origin);
            } else {
                self.settings.remove(setting);
            }
        }
        Ok(())
    }

    pub(in crate::config) fn args(&self) -> impl Iterator<Item = &str> {
        self.settings.values().map(|(arg, _)| arg.as_str())
    }

    pub(in crate::config) fn origin(&self, setting: &str) -> Option<&str> {
        self.settings.get(setting).map(|(_, origin)| origin.as_str())
    }

    /// Whether the setting's value comes from an etcd default.
    pub(in crate::config) fn is_default(&self, setting: &str) -> bool {
        self.origin(setting).is_some_and(|origin| origin.starts_with(super::flag_values::DEFAULT_ORIGIN))
    }

    /// Removes a translated setting so that its `KV_…` environment variable applies, unless the operator passed
    /// `--<setting>` directly.
    pub(super) fn unset(&mut self, setting: &str) {
        if self.origin(setting) != Some(&format!("flag --{setting}")) {
            self.settings.remove(setting);
        }
    }

    fn set(&mut self, setting: &str, value: impl std::fmt::Display, origin: String) {
        self.settings.insert(setting.to_owned(), (format!("--{setting}={value}"), origin));
    }

    fn enable(&mut self, setting: &str, origin: String) {
        self.settings.insert(setting.to_owned(), (format!("--{setting}"), origin));
    }

    fn set_list(&mut self, setting: &str, items: &[impl ToString], origin: String) {
        if !items.is_empty() {
            self.set(setting, items.iter().map(ToString::to_string).collect::<Vec<_>>().join(","), origin);
        }
    }

    fn apply_table(&mut self, values: &FlagValues, is_initialised: bool) -> Result<(), String> {
        for flag in table::flags() {
            let Some(text) = values.text(flag.name) else { continue };
            let origin = values.origin(flag.name);
            if let Some(new) = flag.name.strip_prefix("experimental-").filter(|new| values.contains(new)) {
                return Err(format!("{origin} conflicts with {}: remove one of them", values.origin(new)));
            }
            match flag.treatment {
                Treatment::MapsTo(setting) if flag.kind != Kind::Switch => self.set(setting, text, origin),
                Treatment::MapsTo(setting) if text == "true" => self.enable(setting, origin),
                Treatment::MapsTo(_) | Treatment::Converted(_) | Treatment::Unneeded(_) => {}
                // This is etcd 3.6's spelling of `--experimental-initial-corrupt-check`.
                Treatment::Ignored(_)
                    if flag.name == "feature-gates" && text == "InitialCorruptCheck=true" => {}
                Treatment::Ignored(reason) if flag.name == "feature-gates" && sets_local_address(values) => {
                    self.warnings.push(format!(
                        "ignoring {origin}: {reason}. Without SetMemberLocalAddr, this member may dial its peers from an \
                         address that its certificate does not list; if they refuse it, set \
                         --peer-skip-client-san-verification on every member"
                    ));
                }
                Treatment::IgnoredIfOn(_) if text == "false" => {}
                Treatment::Ignored(reason) | Treatment::IgnoredIfOn(reason) => {
                    self.warnings.push(format!("ignoring {origin}: {reason}"))
                }
                Treatment::Refused(_) if flag.kind != Kind::Text && matches!(text, "false" | "off") => {}
                Treatment::RefusedAtBootstrap(reason) if is_initialised => {
                    self.warnings.push(format!(
                        "ignoring {origin}: the data directory already records the cluster's members. New members \
                         cannot use it: {reason}"
                    ));
                }
                Treatment::Refused(reason) | Treatment::RefusedAtBootstrap(reason) => {
                    return Err(format!("{origin} is refused: {reason}"));
                }
            }
        }
        Ok(())
    }

    /// Clamps request limits to the maximum that kvd supports, with a warning.
    fn cap_limits(&mut self, values: &FlagValues) {
        let limits = [
            ("max-request-bytes", RequestLimits::MAX_REQUEST_BYTES),
            ("max-txn-ops", RequestLimits::MAX_TXN_OPS),
        ];
        for (flag, max) in limits {
            if let Some(requested) = values.number(flag).filter(|requested| *requested > max as i128) {
                let origin = values.origin(flag);
                self.warnings
                    .push(format!("{origin} is {requested}, but kvd supports at most {max}: using {max}"));
                self.set(flag, max, origin);
            }
        }
    }

    fn set_client_urls(&mut self, values: &FlagValues) -> Result<(), String> {
        const LISTEN: &str = "listen-client-urls";
        const ADVERTISE: &str = "advertise-client-urls";
        if values.text(LISTEN).is_some() && values.text(ADVERTISE).is_none() && !values.is_file {
            return Err(values.invalid(
                ADVERTISE,
                format!("one or more URLs, because the {} is set", values.origin(LISTEN)),
            ));
        }
        let mut listen = urls(values, LISTEN, Some(DEFAULT_CLIENT))?;
        let mut metrics = urls(values, "listen-metrics-urls", None)?;
        let http = urls(values, "listen-client-http-urls", None)?;
        if values.text("enable-grpc-gateway") == Some("false") {
            self.enable("no-json-gateway", values.origin("enable-grpc-gateway"));
            // With the gateway disabled, these URLs must not expose the store, so treat them as metrics listeners.
            metrics.extend(http);
        } else {
            listen.extend(http);
        }
        self.check_cert_auth(values, ["client-cert-auth", "trusted-ca-file"], &listen)?;
        self.set("client", listen[0].address(), values.origin(LISTEN));
        self.set_list("listen-client", &listen, values.origin(LISTEN));
        self.set_list("listen-metrics", &metrics, values.origin("listen-metrics-urls"));
        let mut advertised: Vec<_> =
            urls(values, ADVERTISE, Some(DEFAULT_CLIENT))?.into_iter().map(reachable).collect();
        // Put remotely reachable URLs first, because `kvctl` uses the first URL even from another machine.
        advertised.sort_by_key(|url| (url.address().socket_path().is_some(), url.address().is_loopback()));
        self.set("advertise-client", advertised[0].address(), values.origin(ADVERTISE));
        self.set_list("client-urls", &advertised, values.origin(ADVERTISE));
        Ok(())
    }

    fn set_peer_urls(&mut self, values: &FlagValues, is_initialised: bool) -> Result<(), String> {
        let listen = urls(values, "listen-peer-urls", Some(DEFAULT_PEER))?;
        self.check_cert_auth(values, ["peer-client-cert-auth", "peer-trusted-ca-file"], &listen)?;
        self.set("peer", listen[0].address(), values.origin("listen-peer-urls"));
        self.set_list("listen-peer", &listen, values.origin("listen-peer-urls"));
        let is_tls_only = values.is_on("peer-client-cert-auth") && listen.iter().all(Url::is_encrypted);
        if is_tls_only {
            self.enable("peer-tls-only", values.origin("peer-client-cert-auth"));
        }
        let Members { local_urls: mut own, others } = Members::read(values, is_initialised)?;
        // If this node does not know whether a peer uses TLS, it follows the scheme of its own first advertised URL. On
        // restart, `--initial-advertise-peer-urls` may be unset or outdated, so infer TLS from the listen URLs.
        let scheme_sources =
            if values.text(ADVERTISE_PEER_URLS).is_some() { &listen[..] } else { &listen[..1] };
        if is_initialised && scheme_sources.iter().all(Url::is_encrypted) {
            own[0] = Url::new(own[0].address().clone(), true);
        }
        self.set("advertise-peer", own[0].address(), values.origin(ADVERTISE_PEER_URLS));
        self.set_list("peer-urls", &own, values.origin(ADVERTISE_PEER_URLS));
        let address = values.kvd_flag("advertise-peer").unwrap_or(own[0].address().as_str());
        let mut join: Vec<_> =
            others.iter().map(|(_, url)| url.address().as_str()).chain([address]).collect();
        join.sort();
        self.set_list("join", &join, values.origin(INITIAL_CLUSTER));
        // `join-urls` lists the peers whose scheme differs from this node's. On restart, set it only if the node can
        // use both `http` and `https`, so that an outdated `--initial-cluster` cannot block startup.
        let has_certificate = values.text("peer-cert-file").is_some() || values.is_on("peer-auto-tls");
        if !is_initialised || (has_certificate && !is_tls_only) {
            let urls =
                others.iter().map(|(_, url)| url).filter(|url| url.is_encrypted() != own[0].is_encrypted());
            self.set_list("join-urls", &urls.collect::<Vec<_>>(), values.origin(INITIAL_CLUSTER));
        }
        if values.text("initial-cluster-state") == Some("existing") {
            if !others.is_empty() {
                self.enable("join-existing", values.origin("initial-cluster-state"));
            } else if !is_initialised {
                return Err(values
                    .invalid(INITIAL_CLUSTER, "a list that includes the members of the existing cluster"));
            }
        }
        Ok(())
    }

    /// Validates a flag that requires client certificates on a port.
    fn check_cert_auth(
        &mut self,
        values: &FlagValues,
        [flag, ca_flag]: [&str; 2],
        urls: &[Url],
    ) -> Result<(), String> {
        if !values.is_on(flag) {
            return Ok(());
        }
        let origin = values.origin(flag);
        if urls.iter().any(Url::is_encrypted) && values.text(ca_flag).is_none() {
            return Err(values.invalid(ca_flag, format!("a CA certificate, required by {origin}")));
        }
        let plaintext = urls.iter().filter(|url| !url.is_encrypted());
        self.warnings.extend(
            plaintext.map(|url| format!("as in etcd, {origin} does not protect {url}, which has no TLS")),
        );
        Ok(())
    }

    /// Translates the timing flags. The election timeout is a minimum wait in both etcd and kvd, so it needs no scaling.
    fn set_timing(&mut self, values: &FlagValues) -> Result<(), String> {
        let heartbeat = values.number("heartbeat-interval").unwrap_or(100);
        let election = values.number("election-timeout").unwrap_or(1000);
        if heartbeat == 0 {
            return Err(values.invalid("heartbeat-interval", "at least 1 millisecond"));
        }
        if !(5 * heartbeat..=MAX_ELECTION_MILLIS).contains(&election) {
            let expected = format!(
                "at least 5 times the heartbeat interval of {heartbeat} ms, and at most \
                     {MAX_ELECTION_MILLIS} ms"
            );
            return Err(values.invalid("election-timeout", expected));
        }
        self.set("heartbeat", format!("{heartbeat}ms"), values.origin("heartbeat-interval"));
        self.set("election-timeout", format!("{election}ms"), values.origin("election-timeout"));
        let (new, old) = ("watch-progress-notify-interval", "experimental-watch-progress-notify-interval");
        let flag = if values.contains(old) { old } else { new };
        let interval = values.text(flag).and_then(duration).filter(|time| !time.is_zero());
        self.set(
            "watch-progress-interval",
            format_duration(interval.unwrap_or(DEFAULT_PROGRESS_INTERVAL)),
            values.origin(flag),
        );
        Ok(())
    }

    fn set_history(&mut self, values: &FlagValues) -> Result<(), String> {
        const RETENTION: &str = "auto-compaction-retention";
        let quota = match values.number("quota-backend-bytes").unwrap_or(0) {
            0 => DEFAULT_QUOTA,
            ..0 => i64::MAX.into(),
            bytes => bytes,
        };
        let origin = match values.number("quota-backend-bytes") {
            Some(0) => format!("{} --quota-backend-bytes", super::flag_values::DEFAULT_ORIGIN),
            _ => values.origin("quota-backend-bytes"),
        };
        self.set("quota", quota, origin);
        // In etcd, only the quota limits the size of the history.
        self.set("history-size", quota, values.origin("quota-backend-bytes"));
        let Some(text) = values.text(RETENTION) else { return Ok(()) };
        let count = text.parse::<u64>().ok();
        let time = duration(text).filter(|_| !text.starts_with('-'));
        let invalid = || values.invalid(RETENTION, "a whole number, or a duration such as 30m");
        if values.text("auto-compaction-mode") == Some("revision") {
            // Given a duration in revision mode, etcd uses its length in nanoseconds as the revision count.
            let count = count.map(u128::from).or(time.map(|time| time.as_nanos())).ok_or_else(invalid)?;
            if count > 0 {
                self.set("history-revisions", count, values.origin(RETENTION));
            }
        } else {
            let age = count.and_then(|hours| duration(&format!("{hours}h"))).or(time).ok_or_else(invalid)?;
            if !age.is_zero() {
                self.set("history-age", format_duration(age), values.origin(RETENTION));
            }
        }
        Ok(())
    }

    fn set_token_ttl(&mut self, values: &FlagValues) -> Result<(), String> {
        const TOKEN: &str = "auth-token";
        let parts = if values.contains(TOKEN) { values.list(TOKEN) } else { vec!["simple".into()] };
        let option = |name: &str| parts.iter().find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let (flag, ttl) = match parts.first().map(String::as_str) {
            Some("simple") => {
                let ttl = values.text("auth-token-ttl").map(|seconds| format!("{seconds}s"));
                ("auth-token-ttl", ttl)
            }
            Some("jwt") if option("priv-key").is_some() => {
                self.warnings.push(format!(
                    "{} selects jwt, but kvd accepts only its own tokens, which are not JWTs",
                    values.origin(TOKEN)
                ));
                self.enable("token-ttl-from-login", values.origin(TOKEN));
                (TOKEN, option("ttl").map(str::to_owned))
            }
            _ => {
                return Err(values.invalid(
                    TOKEN,
                    "simple, or jwt with the priv-key option; kvd does not accept externally issued tokens",
                ));
            }
        };
        let parse =
            |text: String| duration(&text).ok_or_else(|| values.invalid(flag, "a time below 292 years"));
        let ttl = ttl.map(parse).transpose()?.filter(|ttl| !ttl.is_zero());
        self.set("token-ttl", format_duration(ttl.unwrap_or(DEFAULT_TOKEN_TTL)), values.origin(flag));
        Ok(())
    }

    fn set_bcrypt_cost(&mut self, values: &FlagValues) {
        const COST: &str = "bcrypt-cost";
        let requested = values.number(COST).unwrap_or(bcrypt::DEFAULT_COST.into());
        // Like etcd, fall back to the default if the cost is outside bcrypt's range.
        let cost = match requested {
            4..=31 => bcrypt::clamp_cost(requested as u32),
            _ => bcrypt::DEFAULT_COST,
        };
        if requested != i128::from(cost) {
            let (origin, min, max) = (values.origin(COST), bcrypt::MIN_COST, bcrypt::MAX_COST);
            self.warnings.push(format!("{origin} is {requested} (expected {min} to {max}): using {cost}"));
        }
        self.set(COST, cost, values.origin(COST));
    }

    fn set_logging(&mut self, values: &FlagValues) {
        let level = match values.text("log-level").unwrap_or("info") {
            "dpanic" | "panic" | "fatal" => "error",
            level => level,
        };
        self.set("log", level, values.origin("log-level"));
        if values.is_on("debug") {
            self.set("log", "debug", values.origin("debug"));
        }
        let format = if values.text("log-format") == Some("console") { "human" } else { "json" };
        self.set("log-format", format, values.origin("log-format"));
        if values.is_on("enable-log-rotation") {
            let json = "log-rotation-config-json";
            self.set("log-rotation", values.text(json).unwrap_or("{}"), values.origin(json));
        }
        let output = |output: String| match &*output {
            "stdout" => output,
            "default" | "systemd/journal" => "stderr".to_owned(),
            _ => output.trim_start_matches("file://").to_owned(),
        };
        let flag = if values.contains("log-outputs") { "log-outputs" } else { "log-output" };
        let outputs: Vec<_> = values.list(flag).into_iter().map(output).collect();
        self.set_list("log-to", &outputs, values.origin(flag));
        let warning_flags = table::flags().filter(|flag| flag.name.contains("warning-"));
        let times = warning_flags.filter_map(|flag| Some((duration(values.text(flag.name)?)?, flag.name)));
        if let Some((time, flag)) = times.filter(|(time, _)| !time.is_zero()).min() {
            self.set("slow-request", format_duration(time), values.origin(flag));
        }
    }
}

fn sets_local_address(values: &FlagValues) -> bool {
    let is_on = |(name, value): (&str, &str)| {
        name.trim() == "SetMemberLocalAddr" && boolean(value.trim()) == Some(true)
    };
    values.list("feature-gates").iter().any(|gate| gate.split_once('=').is_some_and(is_on))
}

fn check_feature_gates(values: &FlagValues) -> Result<(), String> {
    let is_known =
        |(name, value): (&str, &str)| FEATURE_GATES.contains(&name.trim()) && boolean(value.trim()).is_some();
    if values.list("feature-gates").iter().all(|gate| gate.split_once('=').is_some_and(is_known)) {
        return Ok(());
    }
    Err(values.invalid(
        "feature-gates",
        format!("NAME=true or NAME=false, where NAME is one of {}", FEATURE_GATES.join(", ")),
    ))
}
