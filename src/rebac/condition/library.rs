//! The functions and types that conditions can use: CEL's standard ones, and IP addresses.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use cel::extractors::This;
use cel::objects::Opaque;
use cel::{ExecutionError, Value};
use ipnet::IpNet;

const TYPES: &str = "bool bytes double int list map null_type string type uint";
const FUNCTIONS: &str = "bool bytes contains double duration dyn endsWith getDate getDayOfMonth getDayOfWeek \
                         getDayOfYear getFullYear getHours getMilliseconds getMinutes getMonth getSeconds in_cidr int \
                         ipaddress matches size startsWith string timestamp type uint";

pub(super) fn has_type(name: &str) -> bool {
    TYPES.split(' ').any(|known| known == name)
}

/// Whether `name` is a function, or the parser's name for an operator, such as `_+_` or `@in`.
pub(super) fn has_function(name: &str) -> bool {
    name.contains(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '.')
        || FUNCTIONS.split(' ').any(|known| known == name)
}

/// The scope around every condition.
pub(super) fn root() -> &'static cel::Context<'static, 'static> {
    static ROOT: LazyLock<cel::Context<'static, 'static>> = LazyLock::new(|| {
        let mut root = cel::Context::default();
        // Adding a function fails only if the standard library has one of that name.
        _ = root.add_function("ipaddress", ipaddress);
        _ = root.add_function("in_cidr", in_cidr);
        root
    });
    &ROOT
}

#[derive(Debug, PartialEq, Eq)]
struct IpAddress(IpAddr);

impl Opaque for IpAddress {
    fn runtime_type_name(&self) -> &str {
        "ipaddress"
    }
}

/// Parses an IP address. An IPv4 address that is mapped into IPv6 equals the plain one.
pub(super) fn parse_address(text: &str) -> Option<Value> {
    Some(Value::Opaque(Arc::new(IpAddress(text.parse::<IpAddr>().ok()?.to_canonical()))))
}

fn ipaddress(text: Arc<String>) -> Result<Value, ExecutionError> {
    parse_address(&text)
        .ok_or_else(|| ExecutionError::function_error("ipaddress", format!("{text:?} is not an IP address")))
}

fn in_cidr(This(address): This<Arc<dyn Opaque>>, cidr: Arc<String>) -> Result<bool, ExecutionError> {
    match (address.downcast_ref::<IpAddress>(), cidr.parse::<IpNet>()) {
        (Some(address), Ok(network)) => Ok(network.contains(&address.0)),
        _ => Err(ExecutionError::function_error("in_cidr", format!("{cidr:?} is not a network such as 10.0.0.0/8"))),
    }
}
