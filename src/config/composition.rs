//! [`Composition`]: what a distro and the settings above it amount to.

use super::distro::{Distro, ServiceList};
use super::settings::Settings;

impl Distro {
    /// The settings that the distro gives. Those of `cloud` name no servers, since a guess could reach the wrong ones.
    pub fn settings(self) -> Settings {
        let services = if self == Distro::Embedded { ServiceList::default() } else { ServiceList::all() };
        let record_store = (self == Distro::Server).then(Default::default);
        Settings { services: Some(services), record_store, ..Settings::default() }
    }
}

/// What a daemon checks and loads when it starts. The default is nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Composition {
    /// The distro.
    pub distro: Option<Distro>,
    /// The services to load, in addition to those that the volume remembers.
    pub services: Option<ServiceList>,
    /// Whether a setting chooses the record store. `cloud` accepts any that is chosen, but not the default.
    pub has_record_store: bool,
    /// Whether a setting chooses the cache store.
    pub has_cache_store: bool,
    /// Whether a setting chooses where the content is.
    pub has_object_store: bool,
}

impl Settings {
    /// The distro and the services of these settings, which must be fully layered. They are not part of
    /// [`Config`](super::Config).
    pub fn composition(&self) -> Composition {
        let all = self.distro.map(Distro::settings).unwrap_or_default().overridden_by(self.clone());
        Composition {
            distro: all.distro,
            services: all.services,
            has_record_store: all.record_store.is_some(),
            has_cache_store: all.cache_store.is_some(),
            has_object_store: all.store.is_some() || all.object_store.is_some() || all.volatile,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Environment;

    fn file(text: &str) -> Settings {
        toml::from_str(text).unwrap()
    }

    fn services(settings: &Settings) -> Option<String> {
        settings.composition().services.map(|list| list.to_string())
    }

    #[test]
    fn a_distro_chooses_services_and_leaves_the_volume_settings_alone() {
        assert_eq!(Settings::default().composition(), Composition::default());
        let root = Environment { root: true, ..Environment::default() };
        for (distro, expected) in [("embedded", "none"), (" Server", "all"), ("CLOUD", "all")] {
            let settings = file(&format!("distro = '{distro}'"));
            assert_eq!(services(&settings).as_deref(), Some(expected));
            assert_eq!(settings.service_stores(), Settings::default().service_stores());
            assert_eq!(settings.resolve(&root).unwrap(), Settings::default().resolve(&root).unwrap());
        }
    }

    #[test]
    fn a_setting_from_the_weakest_source_overrides_a_distro_from_the_strongest() {
        let variables = Settings::from_environment(|name| match name {
            "NEXUS_DISTRO" => Some("embedded".into()),
            "NEXUS_SERVICES" => Some("event-log".into()),
            "NEXUS_CACHE_STORE" => Some("none".into()),
            _ => None,
        });
        let settings = variables.unwrap().overridden_by(file("distro = 'cloud'"));
        assert_eq!(services(&settings).as_deref(), Some("event-log"));
        let Composition { distro, has_record_store, has_cache_store, .. } = settings.composition();
        assert_eq!((distro, has_record_store, has_cache_store), (Some(Distro::Cloud), false, true));
    }

    #[test]
    fn a_service_list_is_read_in_its_usual_spellings() {
        for (value, expected) in [
            ("[]", "none"),
            ("'Off'", "none"),
            ("['all']", "all"),
            ("['auth', 'event-log', 'auth']", "event-log,auth"),
            ("' Event_Log,  auth,'", "event-log,auth"),
            ("'rebac agents'", "rebac,agents"),
        ] {
            let list = file(&format!("services = {value}")).services.unwrap();
            assert_eq!(list.to_string(), expected);
            assert_eq!(expected.parse(), Ok(list));
        }
    }

    #[test]
    fn unknown_names_are_refused_with_the_known_ones() {
        for (text, word) in [("auth,audit", "audit"), ("none,auth", "none"), ("all,none", "all")] {
            let problem = text.parse::<ServiceList>().unwrap_err();
            assert!(problem.contains(&format!("{word:?}")) && problem.contains("event-log"), "{problem}");
        }
        let problem = Settings::from_environment(|name| (name == "NEXUS_DISTRO").then(|| "desktop".into()));
        assert_eq!(
            problem.unwrap_err().to_string(),
            "NEXUS_DISTRO: unknown distro \"desktop\": use embedded, server or cloud"
        );
    }
}
