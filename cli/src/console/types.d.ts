// The JSON fields that the console reads. They come from `views`, and from the commands that cli/tests/golden pins.

interface List<T> {
  items: T[];
}

interface Topology {
  region: string;
  zone: string;
  rack: string;
  host: string;
}

interface Space {
  capacityBytes: number;
  usedBytes: number;
}

interface Disk {
  node: string;
  model: string;
  serial: string;
  wearPercent: number | null;
  health: string;
}

interface Device extends Space {
  name: string;
  tier: string;
  failed: boolean;
  path: string | null;
  disks: Disk[];
}

interface Server {
  id: number;
  alive: boolean;
  slow: boolean;
  draining: boolean;
  cordoned: boolean;
  topology: Topology;
  segments: number;
  primaries: number;
  devices: Device[];
}

interface Migration {
  id: number;
  volume: string;
  state: string;
  reason: string;
  decision: number | null;
  paused: boolean;
  startedMs: number;
  endedMs: number | null;
  detail: string;
  sources: number[];
  destinations: number[];
  bytes: number;
  progressPercent: number | null;
}

interface Band {
  timeMs: number;
  p20: number;
  p50: number;
  p90: number;
}

interface Heat {
  sizeBytes: number;
  cellBytes: number;
  complete: boolean;
  prediction: { promotions: number; earlyReads: number; wastedPromotions: number; savedMs: number };
  cells: { offset: number; accesses: number; tierBytes: Record<string, number>; classBytes: Record<string, number> }[];
}

interface Decision {
  id: number;
  volume: string;
  state: string;
  reason: string;
  createdMs: number;
  peakMs: number;
  sources: number[];
  targets: number[];
  bytes: number;
  migrationState: string | null;
  promisedGainSeconds: number;
  realisedGainSeconds: number | null;
  action: string;
  segments: number;
  result: string;
  effectiveMs: number | null;
  canUndo: boolean;
  before: Measured;
  after: Measured;
  proximity?: { host: string; arrival: string; beforeSeconds: number; afterSeconds: number };
}

interface Measured {
  p99Seconds: number | null;
  utilization: number | null;
}

interface Explanation extends Decision {
  why: string;
  outcome: string;
  scoreEffect: string;
  history: { timeMs: number; text: string }[];
  assessedSegment: number | null;
  affinity: Record<string, number>;
  roomFor: string | null;
  assumed: string[] | null;
  model: string;
  currentLoad: number;
  sloP99Seconds: number | null;
  sourceUtilization: number;
  forecast: (Band & { actual: number | null })[];
  destinations: { server: string; utilization: number; verdict: string; description: string }[];
  destinationsOmitted: number;
  moves: { index: number; source: number[]; target: number[] }[];
}

interface Page<T> extends List<T> {
  offset: number;
  matched: number;
}

interface Finding {
  subject: string;
  message: string;
}
interface Group {
  code: string;
  severity: string;
  /** Null for a code of a later release. */
  remedy: string | null;
  isAboutVolume: boolean;
  total: number;
  findings: Finding[];
  /** One for each volume. The subject is that of its first finding. */
  summaries?: (Finding & { label: string; count: number })[];
}

interface Load {
  iops: number;
  bytesPerSecond: number;
  p99Seconds: number | null;
  throttledRatio?: number | null;
  affinity: number | null;
  cpuCores: number | null;
  memoryBytes: number | null;
}

interface ServerLoad {
  server: number;
  load: Load;
  utilization: number | null;
}

interface Summary {
  cluster: string;
  pendingDecisions: number;
  timeMs: number;
  groups: Group[];
  healthAgeMs: number;
  volumes: number;
  volumesWarning: number;
  volumesError: number;
  servers: number;
  serversAlive: number;
  intervalMs: number | null;
  load: Load | null;
  serverLoads: ServerLoad[];
}

interface Slo {
  p99Seconds: number | null;
  iops: number | null;
  bytesPerSecond: number | null;
}
interface Attachment {
  volume: string;
  program: string;
  instance: string;
  host: string;
  mode: string;
}

type SettingValue = number | boolean | string | null;

interface Limits {
  iops: number | null;
  bytesPerSecond: number | null;
  burstSeconds: number;
  weight: number;
  throttledRatio: number | null;
  throttledSeconds: number | null;
}

interface Volume {
  id: number;
  name: string;
  sizeBytes: number;
  segmentBytes: number;
  placedSegments: number;
  replicas: number;
  durability: string;
  created: string;
  attachments: Attachment[];
  parent?: string;
  encrypted?: boolean;
  pin?: object;
  limits?: Limits;
  labels?: Record<string, string>;
  erasure?: { scheme: string | null; state: string; codedBytes: number; savedBytes: number };
}

interface Restore {
  doneBytes: number;
  /** Null if the metadata has lost it. */
  source: { backup: string | null; location: string; options: Values; dataBytes: number } | null;
}

interface VolumeRow {
  name: string;
  sizeBytes: number;
  replicas: number;
  encrypted?: boolean;
  programs: string[];
  health?: string | null;
  condition: string;
  restore: Restore | null;
  usedBytes?: number | null;
  replicasUp?: number | null;
  snapshots?: number | null;
  backup?: { id: string | null; snapshotMs: number | null; everyMs: number | null; overdue: boolean } | null;
  standby?: { source: string; lagMs: number | null; everyMs: number | null; overdue: boolean } | null;
  load?: Load | null;
}

interface Share {
  server: number;
  topology: Topology;
  alive: boolean;
  members: number;
  primaries: number;
  learners: number;
  fragments: number;
}

interface Locality {
  host: string;
  localReadRatio: number | null;
  state: string;
  reason: string;
  earliestMoveMs: number | null;
}

interface VolumeDetail {
  locality: Locality | null;
  volume: Volume;
  row: VolumeRow;
  groups: Group[];
  limitsForm: Values;
  servers: Share[];
  schedule: { everyMs: number; keep: number } | null;
  slo: Slo | null;
}

interface Snapshot {
  name: string;
  created: string;
  state: string;
  scheduled: boolean;
  policy?: string;
  clones: string[];
}
interface IscsiTarget {
  name: string;
  iqn: string;
  volume: string;
  program: string;
  phase: string;
  activeInstance: string;
  status: string;
  portals: string[];
  reservedBy: string;
  sessions: { initiator: string; address: string; portal: string; readBytes: number; writtenBytes: number }[];
}

interface ProgramRow {
  name: string;
  volumes: string[];
  instances: string[];
  volumeCount: number;
  load?: Load | null;
  slo?: Slo | null;
}

interface Supervised {
  name: string;
  phase: string;
  activeInstance: string;
  enabled: boolean;
  paused: boolean;
  failovers: number;
  reason: string;
  waiting: string;
  lastChange: string;
  agents: { instance: string; address: string; topology: Topology; active: boolean; unavailable: string }[];
}

interface AuditEvent {
  kind: string;
  subject: string;
  actor: string;
  reason: string;
  detail: string;
  message: string;
}
interface Quota {
  prefix: string | null;
  volumes: number;
  provisionedBytes: number;
  limitBytes: number;
  overcommit: number | null;
}

interface Job {
  id: string;
  kind: string;
  subject: string;
  state: string;
  done: number;
  total: number;
  unit: string;
  started: string | null;
  detail: string;
}
interface Host {
  name: string;
  state: string;
  mode: string;
  roles: string[];
  addresses: string[];
  attachments: number;
}
interface Member {
  id: number;
  address: string;
  voter: boolean;
  leader: boolean;
}

interface Forecast {
  intervalMs: number;
  affinity: Record<string, number>;
  decisionsChanged: number[];
  tierEffect: string;
  nextPeakMs: number | null;
  periodMs: number | null;
  model: string;
  hold: string | null;
  history: { timeMs: number; value: number }[];
  forecast: Band[];
}

interface SpaceForecast extends Space {
  scope: string;
  name: string;
  growthBytesPerDay: number | null;
  timeToFullMs: number | null;
}
interface Planner {
  mode: string;
  reactOnly: boolean;
  intervalMs: number;
  volumesTracked: number;
  volumesWithRhythm: number;
  waitingFor: string[];
}

interface PlannerReport {
  total: {
    overloadsPrevented: number;
    preventedSeconds: number;
    overloadedSeconds: number;
    handovers: number;
    migrations: number;
    bytesMoved: number;
  };
}

type Points = [timeMs: number, value: number][];

interface LoadHistory {
  stepMs: number;
  readIops: Points;
  writeIops: Points;
  readBytesPerSecond: Points;
  writeBytesPerSecond: Points;
  p99Seconds: Points;
  throttledRatio?: Points;
}

interface ServerHeat {
  server: number;
  measured: (number | null)[];
  forecast: (number | null)[];
}
interface Outlook {
  timeMs: number;
  columnMs: number;
  stepMs: number;
  historyError: string;
  servers: ServerHeat[];
}

/** The contents of a form, by field. */
type Values = Record<string, string>;

interface Field {
  name: string;
  label: string;
  kind: string;
  hint: string;
  required: boolean;
  section: string;
}

interface Action {
  id: string;
  title: string;
  note: string;
  fields: Field[];
}

interface Outcome {
  succeeded: boolean;
  command: string;
  stdout: string;
  notes: string;
  error?: string;
  needsConfirmation?: boolean;
}

interface Policy {
  name: string;
  revision: number;
  volumes: number;
  missingVolumes: string[];
  nextMs: number;
  form: Values;
}

interface Repository {
  address: string;
  options: Record<string, string>;
  origin: "console" | "policy" | "former-policy";
}

interface Backup {
  id: string;
  cluster: string;
  volume: string;
  volumeId: number;
  policy?: string;
  snapshotTime: string;
  dataBytes: number;
  verified: string | null;
  damaged: boolean;
  encrypted?: boolean;
}

interface DeletedVolume extends Volume {
  deleted: string;
  purge: string;
}

interface Views {
  actions: List<Action> & { endpoint: string | null };
  policies: List<Policy>;
  repositories: List<Repository>;
  backups: List<Backup>;
  trash: List<DeletedVolume>;
  summary: Summary;
  "volume-page": Page<VolumeRow>;
  "volume-detail": VolumeDetail;
  "program-page": Page<ProgramRow>;
  iscsi: { items: IscsiTarget[] };
  "event-page": Page<AuditEvent & { timeMs: number }>;
  standbys: List<Supervised>;
  planner: Planner;
  load: LoadHistory;
  outlook: Outlook;
  members: List<Member>;
  hosts: List<Host>;
  "host-names": { hosts: Record<string, string> };
  nodes: List<Server>;
  snapshots: List<Snapshot>;
  forecast: Forecast;
  heat: Heat;
  space: List<SpaceForecast>;
  report: PlannerReport;
  jobs: List<Job>;
  quotas: List<Quota>;
  migrations: List<Migration>;
  decisions: List<Decision>;
  explanation: Explanation;
}

interface Query {
  name?: string;
  repo?: string;
  volumeId?: number;
  query?: string;
  sort?: string;
  descending?: boolean;
  offset?: number;
  limit?: number;
  unhealthy?: boolean;
  server?: number;
  scope?: string;
  rangeMs?: number;
  stepMs?: number;
  untilMs?: number;
}
