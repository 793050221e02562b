//! Decides who serves each IngressClass and GatewayClass: its own controller if that is imported, or else the gateway.
//! Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use podium_restore::{Objects, Selector, format_key};
use podium_types::gateway::annotations::{NGINX, find_nginx};
use podium_types::gateway::{self, CONTROLLER, GATEWAY_CLASSES, GATEWAYS, class};
use podium_types::kind::resources;
use podium_types::kinds::networking::{ingress, ingress_class};
use podium_types::object::{items, text};
use podium_types::{ObjectKey, namespace, object};
use serde_json::{Value, json};

use crate::controller::{Controller, Settings, Software, read_controller};
use crate::findings::{Findings, Verdict};
use crate::gateways;
use crate::source::{Contents, RELEASE_NAMESPACE};

const SOURCE_RULES: [&str; 3] =
    ["allowlist-source-range", "denylist-source-range", "whitelist-source-range"];

/// What the user has chosen.
#[derive(Clone, Copy, Default)]
pub struct ImportChoices<'a> {
    pub skip: &'a [Selector],
    /// The classes that the gateway serves even if it cannot do so in full.
    pub take_over: &'a [String],
}

/// A class that passes from another controller to the gateway.
pub(crate) struct Takeover {
    pub(crate) class: ObjectKey,
    /// Its imported Ingresses, Gateways and routes.
    pub(crate) routes: Vec<ObjectKey>,
    /// The port on which clients reached each port of its controller's pods.
    pub(crate) public_ports: BTreeMap<u64, u64>,
    /// The arguments that would import its controllers instead.
    alternatives: BTreeSet<String>,
    obstacles: BTreeSet<String>,
    /// Whether the user has decided, with a flag or by creating the class.
    is_chosen: bool,
}

struct Planner<'a> {
    contents: &'a Contents,
    existing: &'a Objects,
    choices: ImportChoices<'a>,
    findings: &'a mut Findings,
    /// The classes to import.
    classes: Objects,
}

impl ImportChoices<'_> {
    pub(crate) fn skips(&self, key: &ObjectKey) -> bool {
        self.skip.iter().any(|selector| selector.matches(key))
    }
}

/// Decides which controller serves each IngressClass and GatewayClass of the imported routes, and adds the classes to
/// the import. Returns those that Podium's gateway takes over from another controller. `existing` has the destination's
/// objects.
pub(crate) fn choose_controllers(
    source: &mut Contents,
    existing: &Objects,
    user_choices: ImportChoices<'_>,
    findings: &mut Findings,
) -> Vec<Takeover> {
    assign_default_class(source);
    let mut routes_by_class = BTreeMap::<ObjectKey, Vec<ObjectKey>>::new();
    for (key, object) in source.objects.iter().filter(|(key, _)| !user_choices.skips(key)) {
        for class in list_classes(source, key, object) {
            routes_by_class.entry(class).or_default().push(key.clone());
        }
    }
    let mut planner = Planner {
        contents: source,
        existing,
        choices: user_choices,
        findings,
        classes: Objects::new(),
    };
    let takeovers = routes_by_class
        .into_iter()
        .filter_map(|(class, routes)| planner.plan_class(&class, routes))
        .collect();
    let classes = planner.classes;
    source.objects.extend(classes);
    leave_load_balancers_behind(source, user_choices, findings);
    takeovers
}

/// Leaves out the LoadBalancer Services of the skipped controllers. They would have no pods, and would take the addresses
/// that the gateway requests in their place.
fn leave_load_balancers_behind(
    source: &mut Contents,
    choices: ImportChoices<'_>,
    findings: &mut Findings,
) {
    let skipped = source.objects.iter().filter(|(key, _)| choices.skips(key));
    let skipped: Vec<_> = skipped.filter_map(Controller::read).collect();
    let mut left = Vec::new();
    for (key, service) in
        source.objects.iter().filter(|(key, _)| key.resource == resources::SERVICES)
    {
        let controller = skipped.iter().find(|controller| controller.is_selected_by(service));
        if let Some(controller) = controller
            && service["spec"]["type"] == "LoadBalancer"
            && !choices.skips(key)
        {
            let detail = format!("it leads to {}, which is skipped", format_key(controller.key));
            findings.add(Verdict::NotCopied, key, detail);
            left.push(key.clone());
        }
    }
    for key in left {
        source.others.extend(source.objects.remove_entry(&key));
    }
}

/// Sets `ingressClassName` in each Ingress without a class to the source's default or only class. Such an Ingress would
/// otherwise get the destination's default.
fn assign_default_class(contents: &mut Contents) {
    let classes = contents.iter_all().filter(|(key, _)| key.resource == resources::INGRESS_CLASSES);
    let classes: Vec<&Value> = classes.map(|(_, class)| class).collect();
    let only = if classes.len() == 1 { Some(classes[0]) } else { None };
    let Some(name) =
        ingress_class::find_default(classes).or(only).map(|class| json!(object::name(class)))
    else {
        return;
    };
    for (key, object) in contents.objects.iter_mut().chain(&mut contents.others) {
        if key.resource == resources::INGRESSES && ingress::class_of(object).is_none() {
            object["spec"]["ingressClassName"] = name.clone();
        }
    }
}

pub(crate) fn list_gateways<'a>(
    contents: &'a Contents,
    route: &'a Value,
) -> impl Iterator<Item = &'a Value> {
    items(&route["spec"], "parentRefs").iter().filter_map(|parent| {
        let namespace = parent["namespace"].as_str().unwrap_or(object::namespace(route));
        contents.find(&ObjectKey::new(GATEWAYS, namespace, text(parent, "name")))
    })
}

pub(crate) fn find_gateway_class(gateway: &Value) -> ObjectKey {
    ObjectKey::new(GATEWAY_CLASSES, "", text(&gateway["spec"], "gatewayClassName"))
}

fn list_classes(contents: &Contents, key: &ObjectKey, object: &Value) -> Vec<ObjectKey> {
    if key.resource == resources::INGRESSES {
        vec![ObjectKey::new(
            resources::INGRESS_CLASSES,
            "",
            ingress::class_of(object).unwrap_or_default(),
        )]
    } else if key.resource == GATEWAYS {
        vec![find_gateway_class(object)]
    } else {
        list_gateways(contents, object).map(find_gateway_class).collect()
    }
}

impl<'a> Planner<'a> {
    /// Decides whether a class keeps its own controller or is served by Podium's gateway, and adds the class to the
    /// import. Returns a takeover if it passes from another controller to the gateway. A key with an empty name stands
    /// for the Ingresses without a class.
    fn plan_class(&mut self, key: &ObjectKey, routes: Vec<ObjectKey>) -> Option<Takeover> {
        let source_class = self.contents.find(key);
        let existing_class = self.find_present(key);
        let is_left_alone = match existing_class {
            Some(class) => read_controller(class) != CONTROLLER,
            None => key.name.is_empty() || self.choices.skips(key),
        };
        if is_left_alone {
            return None;
        }
        let controllers = self.list_controllers(key, source_class);
        let was_served_by_gateway =
            source_class.is_some_and(|class| read_controller(class) == CONTROLLER);
        let is_forced = self.choices.take_over.contains(&key.name);
        let is_recognized = was_served_by_gateway
            || !controllers.is_empty()
            || key.name.is_empty()
            || Software::identify(key, source_class).is_some();
        let has_own_controller = controllers.iter().any(|controller| self.will_run(controller.key));
        if existing_class.is_none() && !is_forced && (has_own_controller || !is_recognized) {
            self.leave_to_controller(key, has_own_controller);
            return None;
        }
        let mut settings = self.read_settings(key, &controllers);
        if !is_recognized
            || (controllers.is_empty() && source_class.is_some() && !was_served_by_gateway)
        {
            settings
                .lost_rules
                .insert("the settings of a controller that Podium cannot find or read".to_owned());
        }
        let class = build_class(key, source_class, &settings);
        self.check_destination(&class, existing_class, &mut settings);
        self.report(key, &routes, &settings, existing_class.unwrap_or(&class));
        if existing_class.is_none() {
            let address = if class::has_own_address(&class) && key.resource == GATEWAY_CLASSES {
                "with an address for each Gateway".to_owned()
            } else if class::has_own_address(&class) {
                format!("behind the Service kube-system/{}", class::to_service_key(&class).name)
            } else {
                "on all node addresses".to_owned()
            };
            self.findings.add(Verdict::Replaced, key, format!("by the gateway, {address}"));
            self.add_class(key, class);
        } else if has_own_controller && !key.name.is_empty() {
            self.findings.add(Verdict::CannotWork, key, "the gateway serves it here; to pass it to its controller, delete it and repeat the command");
        }
        let was_created_by_hand = existing_class
            .is_some_and(|class| podium_restore::Mark::read(class).is_none())
            && !key.name.is_empty();
        (!was_served_by_gateway).then(|| Takeover {
            class: key.clone(),
            routes,
            public_ports: controllers
                .iter()
                .filter(|controller| controller.software == Software::Traefik)
                .flat_map(|controller| controller.map_ports(self.contents))
                .collect(),
            alternatives: controllers.iter().map(Controller::format_argument).collect(),
            obstacles: settings.lost_rules.into_iter().chain(settings.lost_features).collect(),
            is_chosen: is_forced || was_created_by_hand || key.name.is_empty(),
        })
    }

    /// Lists the source's controllers that serve a class. Those that name it win over the others.
    fn list_controllers(&self, key: &ObjectKey, class: Option<&Value>) -> Vec<Controller<'a>> {
        let mut controllers: Vec<_> =
            self.contents.iter_all().filter_map(Controller::read).collect();
        controllers.retain(|controller| controller.serves(key, class));
        if controllers.iter().any(|controller| controller.names_class(&key.name)) {
            controllers.retain(|controller| controller.names_class(&key.name));
        }
        controllers
    }

    /// Finds the class in the destination.
    fn find_present(&self, key: &ObjectKey) -> Option<&'a Value> {
        let classes = self
            .existing
            .iter()
            .filter(|(other, _)| other.resource == key.resource && key.name.is_empty());
        self.existing
            .get(key)
            .or_else(|| ingress_class::find_default(classes.map(|(_, class)| class)))
    }

    fn will_run(&self, workload: &ObjectKey) -> bool {
        let is_imported = !self.contents.is_whole
            && self.contents.objects.contains_key(workload)
            && !self.choices.skips(workload);
        is_imported || (!self.contents.is_whole && self.existing.contains_key(workload))
    }

    /// Leaves a class to its own controller. The class is imported if that controller will run in the destination
    /// (`has_controller`) or the class is already selected. Otherwise, a finding says how to import the controller.
    fn leave_to_controller(&mut self, key: &ObjectKey, has_controller: bool) {
        let original = self.contents.find(key);
        if has_controller || self.contents.objects.contains_key(key) {
            if let Some(class) = original {
                self.add_class(key, class.clone());
            }
            return;
        }
        let namespace = original.and_then(|class| object::annotation(class, RELEASE_NAMESPACE));
        let advice = namespace.map_or_else(
            || "import or install that".to_owned(),
            |name| format!("to import that, add {name} to the command"),
        );
        let detail = format!(
            "its controller may restrict access, so the gateway does not serve its routes; {advice}, or let the gateway \
             serve them with --serve-class {}",
            key.name
        );
        self.findings.add(Verdict::NotCopied, key, detail);
    }

    fn add_class(&mut self, key: &ObjectKey, class: Value) {
        if ingress_class::find_default([&class]).is_some() {
            self.findings.add(
                Verdict::Changed,
                key,
                "it becomes the default for new Ingresses here too",
            );
        }
        self.classes.insert(key.clone(), class);
    }

    /// Translates the settings of a class's controllers into gateway settings. What cannot be translated goes into
    /// `lost_rules` if it may restrict access, and otherwise into `lost_features`. Controllers that differ from each
    /// other count as a lost rule.
    fn read_settings(&self, key: &ObjectKey, controllers: &[Controller<'_>]) -> Settings {
        let original = self.contents.find(key).unwrap_or(&Value::Null);
        let mut per_controller =
            controllers.iter().map(|controller| controller.read_settings(self.contents, &key.name));
        let mut settings = per_controller.next().unwrap_or_default();
        if read_controller(original) == CONTROLLER {
            let gateway_annotations = object::annotations(original).filter(|(name, _)| {
                [NGINX, "gateway.podium.dev/", "podium.dev/address"]
                    .iter()
                    .any(|start| name.starts_with(start))
            });
            settings.annotations.extend(
                gateway_annotations.map(|(name, value)| (name.to_owned(), value.to_owned())),
            );
            settings.trusts_proxies =
                has_setting(self.contents.find(&to_settings_key()), "trustedProxies");
            return settings;
        }
        if per_controller.any(|other| {
            (&other.annotations, &other.lost_rules) != (&settings.annotations, &settings.lost_rules)
        }) {
            settings.lost_rules.insert("the differing settings of its controllers".to_owned());
        }
        if key.resource == GATEWAY_CLASSES {
            gateways::adapt_class_settings(self.contents, key, &mut settings);
        }
        settings
    }

    /// Compares the translated `settings` with the destination. Records as lost or ignored those that its gateway
    /// settings, its Secrets or its `existing_class` do not provide, and clears the proxy flags that it already
    /// satisfies.
    fn check_destination(
        &self,
        class: &Value,
        existing_class: Option<&Value>,
        settings: &mut Settings,
    ) {
        let gateway_settings = self.existing.get(&to_settings_key());
        settings.trusts_proxies &= !has_setting(gateway_settings, "trustedProxies");
        settings.uses_proxy_protocol &= !has_setting(gateway_settings, "proxyProtocolSources");
        if settings.uses_proxy_protocol {
            settings.lost_features.insert(
                "the PROXY protocol, until kube-system/gateway-settings has proxyProtocolSources, whose clients must all send it"
.to_owned(),
            );
        }
        let Some(existing_class) = existing_class else {
            let is_missing = |key: &ObjectKey| {
                key.namespace != namespace::SYSTEM
                    && self.contents.others.contains_key(key)
                    && !self.existing.contains_key(key)
            };
            if let Some(key) = class::find_default_certificate(class)
                && is_missing(&key)
            {
                settings.lost_features.insert(format!(
                    "the default certificate, until the Secret {}/{} is here",
                    key.namespace, key.name
                ));
            }
            return;
        };
        for (name, value) in settings
            .annotations
            .iter()
            .filter(|(name, value)| object::annotation(existing_class, name) != Some(value))
        {
            let is_address = class::ADDRESS_SETTINGS.contains(&name.as_str());
            if ["source-range", "/auth-", "denied"].iter().any(|part| name.contains(part))
                || (is_address && !class::has_own_address(existing_class))
            {
                settings
                    .lost_rules
                    .insert(format!("{name}={value:.80}, which the class here lacks"));
            } else if !is_address {
                settings.ignored.insert(name.clone());
            }
        }
    }

    /// Adds findings for the access rules that a class's routes lose, and for the settings that change.
    fn report(
        &mut self,
        key: &ObjectKey,
        routes: &[ObjectKey],
        settings: &Settings,
        class: &Value,
    ) {
        const PROXY: &str = "behind a proxy or tunnel, all clients have its address until kube-system/gateway-settings lists it";
        let hides_clients = settings.trusts_proxies || settings.uses_proxy_protocol;
        for route in routes {
            for rule in &settings.lost_rules {
                self.findings.add(
                    Verdict::Unprotected,
                    route,
                    format!("the gateway does not apply {rule}"),
                );
            }
            let has_rule =
                |object: &Value| SOURCE_RULES.iter().any(|name| find_nginx(object, name).is_some());
            let object = &self.contents.objects[route];
            if hides_clients
                && (has_rule(class)
                    || has_rule(object)
                    || gateways::checks_sources(self.contents, object))
            {
                self.findings.add(
                    Verdict::Unprotected,
                    route,
                    format!("it checks source addresses, and {PROXY}"),
                );
            }
        }
        if hides_clients {
            self.findings.add(Verdict::Changed, key, PROXY);
        }
        if !settings.ignored.is_empty() {
            self.findings.add(
                Verdict::Changed,
                key,
                format!("these settings have no effect: {}", join(&settings.ignored, ", ")),
            );
        }
        if self.find_present(key).is_none() && !settings.annotations.is_empty() {
            let names = settings
                .annotations
                .keys()
                .filter_map(|name| Some(name.split_once('/')?.1.replace("auth-", "global-auth-")));
            self.findings.add(
                Verdict::Changed,
                key,
                format!("these settings become its annotations: {}", join(&names.collect(), ", ")),
            );
        }
    }
}

impl Takeover {
    /// Adds a finding for each setting or route of this class that the gateway cannot take over. If there is one and
    /// the user has not chosen the takeover, returns a message with the user's options.
    pub(crate) fn conclude(&self, findings: &mut Findings) -> Option<String> {
        let mut obstacles = self.obstacles.clone();
        let refused = self.routes.iter().filter(|route| findings.refused_routes.contains(route));
        obstacles
            .extend(refused.map(|route| format!("{} in {}", format_key(route), route.namespace)));
        for obstacle in &obstacles {
            findings.add(
                Verdict::CannotWork,
                &self.class,
                format!("the gateway cannot take over {obstacle}"),
            );
        }
        if obstacles.is_empty() || self.is_chosen {
            return None;
        }
        let alternative = if self.alternatives.is_empty() {
            format!("install its controller and pass --skip {}", format_key(&self.class))
        } else {
            format!(
                "import its controller by adding {} to the command",
                join(&self.alternatives, " ")
            )
        };
        let name = &self.class.name;
        Some(format!(
            "the gateway cannot serve the class {name} in full: {alternative}, or accept that with --serve-class {name}"
        ))
    }
}

fn build_class(key: &ObjectKey, original: Option<&Value>, settings: &Settings) -> Value {
    let mut class = if key.resource == GATEWAY_CLASSES {
        json!({"kind": "GatewayClass", "spec": {"controllerName": CONTROLLER}})
    } else {
        json!({"kind": "IngressClass", "spec": {"controller": CONTROLLER}})
    };
    class["apiVersion"] = json!(format!("{}/v1", key.resource.group));
    class["metadata"] = json!({"name": key.name, "uid": format!("import-{}-{}", key.resource.resource, key.name), "annotations": settings.annotations});
    // Otherwise a chart that names no class would bypass the settings.
    if ingress_class::find_default(original).is_some() && !settings.annotations.is_empty() {
        object::set_annotation(&mut class, ingress_class::DEFAULT_ANNOTATION, Some("true"));
    }
    class
}

pub fn to_settings_key() -> ObjectKey {
    ObjectKey::new(resources::CONFIG_MAPS, namespace::SYSTEM, gateway::SETTINGS)
}

fn has_setting(config_map: Option<&Value>, name: &str) -> bool {
    config_map.is_some_and(|config_map| config_map["data"][name].is_string())
}

fn join(names: &BTreeSet<String>, separator: &str) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(separator)
}
