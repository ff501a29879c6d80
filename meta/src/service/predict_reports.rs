//! The `PredictReports` gRPC service.

use tidewater_proto::rpc::predict_reports_server;

use super::{predict::get_predict_report, unary_service};

unary_service! {
    predict_reports_server::PredictReports, predict_reports_server::PredictReportsServer<Service>;
    get_predict_report(consensus; PredictReportRequest) -> PredictReport;
}
