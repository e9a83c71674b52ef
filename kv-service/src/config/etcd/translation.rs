//! Converts the values of etcd's flags into flags of `kvd run`, and supplies etcd's defaults.

use std::collections::BTreeMap;
use std::mem;
use std::path::Path;
use std::time::Duration;

use humantime::format_duration;

use super::cluster::{self, DEFAULT_PEER, DEFAULT_TOKEN, MEMBERS, Members, OWN_URLS, reachable, urls};
use super::directory;
use super::given::{FlagValues, is_own_switch};
use super::syntax::{Kind, boolean, duration};
use super::table::{self, Treatment};
use crate::config::{RequestLimits, Url};
use crate::store::bcrypt;

const DEFAULT_CLIENT: &str = "http://localhost:2379";
const DEFAULT_QUOTA: i128 = 2 << 30;
const DEFAULT_TOKEN_TTL: Duration = Duration::from_mins(5);
const DEFAULT_PROGRESS: Duration = Duration::from_mins(10);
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
    pub(in crate::config) notes: Vec<String>,
}

impl Translation {
    pub(super) fn of(mut given: FlagValues) -> Result<Self, String> {
        let mut own = Self { notes: mem::take(&mut given.notes), ..Self::default() };
        let (given, dir) = (&given, cluster::dir(&given));
        let is_initialised = directory::is_initialised(Path::new(&dir));
        own.set("name", cluster::name(given), given.origin("name"));
        own.set("dir", dir, given.origin("data-dir"));
        own.set("max-request-bytes", 1536 << 10, given.origin("max-request-bytes"));
        own.set("max-txn-ops", 128, given.origin("max-txn-ops"));
        own.set("max-learners", 1, given.origin("max-learners"));
        own.set("cluster-token", DEFAULT_TOKEN, given.origin("initial-cluster-token"));
        own.enable("etcd-membership", "as in etcd".into());
        own.enable("metrics-without-login", "as in etcd".into());
        own.enable("etcd-snapshots", "as in etcd".into());
        own.enable("etcd-folder", "as in etcd".into());
        if let Some(dir) = given.text("wal-dir") {
            own.set("etcd-wal-dir", dir, given.origin("wal-dir"));
            own.notes.push(format!(
                "{} is used only to take over etcd's data: kvd keeps its log in the data directory",
                given.origin("wal-dir")
            ));
        }
        own.follow_table(given, is_initialised)?;
        own.cap_limits(given);
        own.clients(given)?;
        own.peers(given, is_initialised)?;
        own.times(given)?;
        own.history(given)?;
        own.tokens(given)?;
        own.passwords(given);
        own.log(given);
        check_feature_gates(given)?;
        own.add_own_flags(given)?;
        Ok(own)
    }

    fn add_own_flags(&mut self, given: &FlagValues) -> Result<(), String> {
        for (setting, replaced) in REPLACES {
            if given.own.contains_key(setting) {
                self.settings.remove(replaced);
            }
        }
        for (setting, text) in &given.own {
            let origin = format!("flag --{setting}");
            if is_own_switch(setting) != Some(true) {
                self.set(setting, text, origin);
            } else if boolean(text).ok_or_else(|| format!("{origin} is {text:?} (expected true or false)"))? {
                self.enable(setting, origin);
            } else {
                self.settings.remove(setting);
            }
        }
        Ok(())
    }

    pub(in crate::config) fn words(&self) -> impl Iterator<Item = &str> {
        self.settings.values().map(|(word, _)| word.as_str())
    }

    pub(in crate::config) fn origin(&self, setting: &str) -> Option<&str> {
        self.settings.get(setting).map(|(_, origin)| origin.as_str())
    }

    /// Whether the setting's value comes from an etcd default.
    pub(in crate::config) fn is_default(&self, setting: &str) -> bool {
        self.origin(setting).is_some_and(|origin| origin.starts_with(super::given::DEFAULT_ORIGIN))
    }

    /// Drops a translated value so that the `KV_…` variable applies. Keeps a value set by the kvd flag itself.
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

    fn follow_table(&mut self, given: &FlagValues, is_initialised: bool) -> Result<(), String> {
        for flag in table::flags() {
            let Some(text) = given.text(flag.name) else { continue };
            let origin = given.origin(flag.name);
            if let Some(new) = flag.name.strip_prefix("experimental-").filter(|new| given.contains(new)) {
                return Err(format!("{origin} conflicts with {}: remove one of them", given.origin(new)));
            }
            match flag.treatment {
                Treatment::Same(setting) if flag.kind != Kind::Switch => self.set(setting, text, origin),
                Treatment::Same(setting) if text == "true" => self.enable(setting, origin),
                Treatment::Same(_) | Treatment::Converted(_) | Treatment::Unneeded(_) => {}
                // This is etcd 3.6's spelling of `--experimental-initial-corrupt-check`.
                Treatment::Ignored(_)
                    if flag.name == "feature-gates" && text == "InitialCorruptCheck=true" => {}
                Treatment::IgnoredIfOn(_) if text == "false" => {}
                Treatment::Ignored(reason) | Treatment::IgnoredIfOn(reason) => {
                    self.notes.push(format!("ignoring {origin}: {reason}"))
                }
                Treatment::Refused(_) if flag.kind != Kind::Text && matches!(text, "false" | "off") => {}
                Treatment::RefusedAtFirst(_) if is_initialised => {
                    self.notes.push(format!(
                        "ignoring {origin}: the data directory already records the cluster's members"
                    ));
                }
                Treatment::Refused(reason) | Treatment::RefusedAtFirst(reason) => {
                    return Err(format!("{origin} is refused: {reason}"));
                }
            }
        }
        Ok(())
    }

    /// Clamps request limits to the maximum that kvd supports, with a warning.
    fn cap_limits(&mut self, given: &FlagValues) {
        let limits = [
            ("max-request-bytes", RequestLimits::MAX_REQUEST_BYTES),
            ("max-txn-ops", RequestLimits::MAX_TXN_OPS),
        ];
        for (flag, most) in limits {
            if let Some(wanted) = given.number(flag).filter(|wanted| *wanted > most as i128) {
                let origin = given.origin(flag);
                self.notes
                    .push(format!("{origin} is {wanted}, but kvd supports at most {most}: using {most}"));
                self.set(flag, most, origin);
            }
        }
    }

    fn clients(&mut self, given: &FlagValues) -> Result<(), String> {
        const LISTEN: &str = "listen-client-urls";
        const ADVERTISE: &str = "advertise-client-urls";
        if given.text(LISTEN).is_some() && given.text(ADVERTISE).is_none() && !given.is_file {
            return Err(given.invalid(
                ADVERTISE,
                format!("one or more URLs, because the {} is set", given.origin(LISTEN)),
            ));
        }
        let mut listen = urls(given, LISTEN, Some(DEFAULT_CLIENT))?;
        let mut metrics = urls(given, "listen-metrics-urls", None)?;
        let http = urls(given, "listen-client-http-urls", None)?;
        if given.text("enable-grpc-gateway") == Some("false") {
            self.enable("no-json-gateway", given.origin("enable-grpc-gateway"));
            // With the gateway disabled, these URLs must not expose the store, so treat them as metrics listeners.
            metrics.extend(http);
        } else {
            listen.extend(http);
        }
        self.check_callers(given, ["client-cert-auth", "trusted-ca-file"], &listen)?;
        self.set("client", listen[0].address(), given.origin(LISTEN));
        self.set_list("listen-client", &listen, given.origin(LISTEN));
        self.set_list("listen-metrics", &metrics, given.origin("listen-metrics-urls"));
        let mut own: Vec<_> =
            urls(given, ADVERTISE, Some(DEFAULT_CLIENT))?.into_iter().map(reachable).collect();
        // Put remotely reachable URLs first, because `kvctl` uses the first URL even from another machine.
        own.sort_by_key(|url| (url.address().socket_path().is_some(), url.address().is_loopback()));
        self.set("advertise-client", own[0].address(), given.origin(ADVERTISE));
        self.set_list("client-urls", &own, given.origin(ADVERTISE));
        Ok(())
    }

    fn peers(&mut self, given: &FlagValues, is_initialised: bool) -> Result<(), String> {
        let listen = urls(given, "listen-peer-urls", Some(DEFAULT_PEER))?;
        self.check_callers(given, ["peer-client-cert-auth", "peer-trusted-ca-file"], &listen)?;
        self.set("peer", listen[0].address(), given.origin("listen-peer-urls"));
        self.set_list("listen-peer", &listen, given.origin("listen-peer-urls"));
        let is_tls_only = given.is_on("peer-client-cert-auth") && listen.iter().all(Url::is_encrypted);
        if is_tls_only {
            self.enable("peer-tls-only", given.origin("peer-client-cert-auth"));
        }
        let Members { mut own, others } = Members::read(given, is_initialised)?;
        // The first advertised URL sets the scheme for peers whose URL is unknown. On restart that flag may be unset or
        // outdated, so infer TLS from the listen URLs.
        let deciding = if given.text(OWN_URLS).is_some() { &listen[..] } else { &listen[..1] };
        if is_initialised && deciding.iter().all(Url::is_encrypted) {
            own[0] = Url::new(own[0].address().clone(), true);
        }
        self.set("advertise-peer", own[0].address(), given.origin(OWN_URLS));
        self.set_list("peer-urls", &own, given.origin(OWN_URLS));
        let address = given.own_text("advertise-peer").unwrap_or(own[0].address().as_str());
        let mut join: Vec<_> =
            others.iter().map(|(_, url)| url.address().as_str()).chain([address]).collect();
        join.sort();
        self.set_list("join", &join, given.origin(MEMBERS));
        // On restart, set `join-urls` only if the node can use both schemes, so that an outdated list cannot block
        // startup.
        let has_certificate = given.text("peer-cert-file").is_some() || given.is_on("peer-auto-tls");
        if !is_initialised || (has_certificate && !is_tls_only) {
            let urls =
                others.iter().map(|(_, url)| url).filter(|url| url.is_encrypted() != own[0].is_encrypted());
            self.set_list("join-urls", &urls.collect::<Vec<_>>(), given.origin(MEMBERS));
        }
        if given.text("initial-cluster-state") == Some("existing") {
            if !others.is_empty() {
                self.enable("join-existing", given.origin("initial-cluster-state"));
            } else if !is_initialised {
                return Err(
                    given.invalid(MEMBERS, "a list that includes the members of the existing cluster")
                );
            }
        }
        Ok(())
    }

    /// Validates a flag that requires client certificates on a port.
    fn check_callers(
        &mut self,
        given: &FlagValues,
        [flag, authority]: [&str; 2],
        urls: &[Url],
    ) -> Result<(), String> {
        if !given.is_on(flag) {
            return Ok(());
        }
        let origin = given.origin(flag);
        if urls.iter().any(Url::is_encrypted) && given.text(authority).is_none() {
            return Err(given.invalid(authority, format!("a CA certificate, required by {origin}")));
        }
        let open = urls.iter().filter(|url| !url.is_encrypted());
        self.notes
            .extend(open.map(|url| format!("as in etcd, {origin} does not protect {url}, which has no TLS")));
        Ok(())
    }

    /// Translates the timing flags. The election timeout is a minimum wait in both etcd and kvd, so it needs no scaling.
    fn times(&mut self, given: &FlagValues) -> Result<(), String> {
        let heartbeat = given.number("heartbeat-interval").unwrap_or(100);
        let election = given.number("election-timeout").unwrap_or(1000);
        if heartbeat == 0 {
            return Err(given.invalid("heartbeat-interval", "at least 1 millisecond"));
        }
        if !(5 * heartbeat..=MAX_ELECTION_MILLIS).contains(&election) {
            let expected = format!(
                "at least 5 times the heartbeat interval of {heartbeat} ms, and at most \
                     {MAX_ELECTION_MILLIS} ms"
            );
            return Err(given.invalid("election-timeout", expected));
        }
        self.set("heartbeat", format!("{heartbeat}ms"), given.origin("heartbeat-interval"));
        self.set("election-timeout", format!("{election}ms"), given.origin("election-timeout"));
        let (new, old) = ("watch-progress-notify-interval", "experimental-watch-progress-notify-interval");
        let flag = if given.contains(old) { old } else { new };
        let interval = given.text(flag).and_then(duration).filter(|time| !time.is_zero());
        self.set(
            "watch-progress-interval",
            format_duration(interval.unwrap_or(DEFAULT_PROGRESS)),
            given.origin(flag),
        );
        Ok(())
    }

    fn history(&mut self, given: &FlagValues) -> Result<(), String> {
        const RETENTION: &str = "auto-compaction-retention";
        let quota = match given.number("quota-backend-bytes").unwrap_or(0) {
            0 => DEFAULT_QUOTA,
            ..0 => i64::MAX.into(),
            bytes => bytes,
        };
        let origin = match given.number("quota-backend-bytes") {
            Some(0) => format!("{} --quota-backend-bytes", super::given::DEFAULT_ORIGIN),
            _ => given.origin("quota-backend-bytes"),
        };
        self.set("quota", quota, origin);
        // In etcd, only the quota limits the size of the history.
        self.set("history-size", quota, given.origin("quota-backend-bytes"));
        let Some(text) = given.text(RETENTION) else { return Ok(()) };
        let count = text.parse::<u64>().ok();
        let time = duration(text).filter(|_| !text.starts_with('-'));
        let invalid = || given.invalid(RETENTION, "a whole number, or a duration such as 30m");
        if given.text("auto-compaction-mode") == Some("revision") {
            // Given a duration in revision mode, etcd uses its length in nanoseconds as the revision count.
            let count = count.map(u128::from).or(time.map(|time| time.as_nanos())).ok_or_else(invalid)?;
            if count > 0 {
                self.set("history-revisions", count, given.origin(RETENTION));
            }
        } else {
            let age = count.and_then(|hours| duration(&format!("{hours}h"))).or(time).ok_or_else(invalid)?;
            if !age.is_zero() {
                self.set("history-age", format_duration(age), given.origin(RETENTION));
            }
        }
        Ok(())
    }

    fn tokens(&mut self, given: &FlagValues) -> Result<(), String> {
        const TOKEN: &str = "auth-token";
        let parts = if given.contains(TOKEN) { given.list(TOKEN) } else { vec!["simple".into()] };
        let option = |name: &str| parts.iter().find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let (flag, ttl) = match parts.first().map(String::as_str) {
            Some("simple") => {
                let ttl = given.text("auth-token-ttl").map(|seconds| format!("{seconds}s"));
                ("auth-token-ttl", ttl)
            }
            Some("jwt") if option("priv-key").is_some() => {
                self.notes.push(format!(
                    "{} selects jwt, but kvd accepts only its own tokens, which are not JWTs",
                    given.origin(TOKEN)
                ));
                self.enable("token-ttl-from-login", given.origin(TOKEN));
                (TOKEN, option("ttl").map(str::to_owned))
            }
            _ => {
                return Err(given.invalid(
                    TOKEN,
                    "simple, or jwt with the priv-key option; kvd does not accept externally issued tokens",
                ));
            }
        };
        let parse =
            |text: String| duration(&text).ok_or_else(|| given.invalid(flag, "a time below 292 years"));
        let ttl = ttl.map(parse).transpose()?.filter(|ttl| !ttl.is_zero());
        self.set("token-ttl", format_duration(ttl.unwrap_or(DEFAULT_TOKEN_TTL)), given.origin(flag));
        Ok(())
    }

    fn passwords(&mut self, given: &FlagValues) {
        const COST: &str = "bcrypt-cost";
        let wanted = given.number(COST).unwrap_or(bcrypt::USUAL_COST.into());
        // Like etcd, fall back to the default if the cost is outside bcrypt's range.
        let cost = match wanted {
            4..=31 => bcrypt::nearest_cost(wanted as u32),
            _ => bcrypt::USUAL_COST,
        };
        if wanted != i128::from(cost) {
            let (origin, least, most) = (given.origin(COST), bcrypt::MIN_COST, bcrypt::MAX_COST);
            self.notes.push(format!("{origin} is {wanted} (expected {least} to {most}): using {cost}"));
        }
        self.set(COST, cost, given.origin(COST));
    }

    fn log(&mut self, given: &FlagValues) {
        let level = match given.text("log-level").unwrap_or("info") {
            "dpanic" | "panic" | "fatal" => "error",
            level => level,
        };
        self.set("log", level, given.origin("log-level"));
        if given.is_on("debug") {
            self.set("log", "debug", given.origin("debug"));
        }
        let format = if given.text("log-format") == Some("console") { "human" } else { "json" };
        self.set("log-format", format, given.origin("log-format"));
        let rotates = given.is_on("enable-log-rotation");
        let output = |output: String| match &*output {
            "stdout" => output,
            "default" | "systemd/journal" => "stderr".to_owned(),
            _ if rotates => "stderr".to_owned(),
            _ => output.trim_start_matches("file://").to_owned(),
        };
        let flag = if given.contains("log-outputs") { "log-outputs" } else { "log-output" };
        let outputs: Vec<_> = given.list(flag).into_iter().map(output).collect();
        self.set_list("log-to", &outputs, given.origin(flag));
        let warnings = table::flags().filter(|flag| flag.name.contains("warning-"));
        let times = warnings.filter_map(|flag| Some((duration(given.text(flag.name)?)?, flag.name)));
        if let Some((time, flag)) = times.filter(|(time, _)| !time.is_zero()).min() {
            self.set("slow-request", format_duration(time), given.origin(flag));
        }
    }
}

fn check_feature_gates(given: &FlagValues) -> Result<(), String> {
    let is_known =
        |(name, value): (&str, &str)| FEATURE_GATES.contains(&name.trim()) && boolean(value.trim()).is_some();
    if given.list("feature-gates").iter().all(|gate| gate.split_once('=').is_some_and(is_known)) {
        return Ok(());
    }
    Err(given.invalid(
        "feature-gates",
        format!("NAME=true or NAME=false, where NAME is one of {}", FEATURE_GATES.join(", ")),
    ))
}
