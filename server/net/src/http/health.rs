//! The response of `/health`, which a member and the gRPC proxy format alike.

use http::{Response, StatusCode};

use super::text::{PLAIN, error, with_type};

/// The response for the outcome of a health check, whose error is the reason.
pub fn report(outcome: Result<(), String>) -> Response<String> {
    let (healthy, reason) = (outcome.is_ok(), outcome.err().unwrap_or_default());
    let json = serde_json::json!({ "health": healthy.to_string(), "reason": reason }).to_string();
    if healthy {
        return with_type(PLAIN, json);
    }
    log::warn!(output = json.as_str(), "status-code" = 503; "/health error");
    error(StatusCode::SERVICE_UNAVAILABLE, &json)
}
