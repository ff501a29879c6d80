//! The console's static files, embedded in the binary.

use axum::{
    http::{StatusCode, Uri, header},
    response::{IntoResponse as _, Response},
};

macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("assets/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embed![
    "actions/actions.css",
    "actions/buttons.js",
    "actions/dialog.js",
    "actions/errors.js",
    "actions/fields.js",
    "actions/form.js",
    "actions/login.js",
    "affinity.js",
    "api.js",
    "app.js",
    "chart.js",
    "command.js",
    "console.css",
    "dom.js",
    "format.js",
    "hosts.js",
    "icon.svg",
    "index.html",
    "list.js",
    "load.js",
    "pages/backups.js",
    "pages/decisions.js",
    "pages/events.js",
    "pages/forecast.js",
    "pages/health.js",
    "pages/jobs.js",
    "pages/overview.js",
    "pages/policies.js",
    "pages/programs.js",
    "pages/restore.js",
    "pages/servers.js",
    "pages/snapshots.js",
    "pages/volume.js",
    "pages/volumes.js",
    "paging.js",
    "route.js",
    "service.js",
    "space.js",
    "store.js",
    "vendor/uPlot.LICENSE",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
    "widgets.js",
];

pub(super) async fn serve(uri: Uri) -> Response {
    let name = match uri.path().trim_start_matches('/') {
        "" => "index.html",
        name => name,
    };
    let Some(&(_, text)) = FILES.iter().find(|&&(file, _)| file == name) else {
        return (StatusCode::NOT_FOUND, "not found\n").into_response();
    };
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}
