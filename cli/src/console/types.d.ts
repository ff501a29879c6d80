// The JSON fields that the console reads. cli/tests/golden pins the commands that print them.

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

interface Device extends Space {
  name: string;
  tier: string;
  failed: boolean;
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

interface Status {
  findings: number;
  servers: number;
  serversAlive: number;
  tiers: (Space & { tier: string })[];
  volumes: number;
  segments: number;
  segmentsDegraded: number;
  segmentsInactive: number;
}

interface Attachment {
  volume: string;
  program: string;
  instance: string;
}

interface Volume {
  name: string;
  health: string | null;
  sizeBytes: number;
  usedBytes: number | null;
  replicas: number;
  attachments: Attachment[];
}

interface Load {
  type: string;
  name: string;
  iops: number;
  readRatio: number | null;
  p99Seconds: number | null;
  cpuCores: number | null;
  memoryBytes: number | null;
  receivedBytesPerSecond: number | null;
  sentBytesPerSecond: number | null;
  affinity: number | null;
}

interface Slo {
  program: string | null;
  volume: string | null;
  p99Seconds: number | null;
  iops: number | null;
  bytesPerSecond: number | null;
  status: string;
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

interface Forecast {
  score: number;
  load: number;
  nextPeakMs: number | null;
  periodMs: number | null;
  model: string;
  history: { timeMs: number; value: number }[];
  forecast: Band[];
}

interface Heat {
  sizeBytes: number;
  cellBytes: number;
  complete: boolean;
  cells: { offset: number; accesses: number; tierBytes: Record<string, number> }[];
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
  before: Measured;
  after: Measured;
}

interface Measured {
  p99Seconds: number | null;
  utilization: number | null;
}

interface Explanation extends Decision {
  affinity: Record<string, number>;
  roomFor: string | null;
  model: string;
  currentLoad: number;
  sloP99Seconds: number | null;
  sourceUtilization: number;
  forecast: (Band & { actual: number | null })[];
  destinations: { server: string; utilization: number; verdict: string; description: string }[];
  destinationsOmitted: number;
  moves: { index: number; source: number[]; target: number[] }[];
}

interface Views {
  status: Status;
  health: List<{ code: string; severity: string; subject: string; message: string }>;
  members: List<{ id: number; address: string; voter: boolean; leader: boolean }>;
  nodes: List<Server>;
  volumes: List<Volume>;
  volume: Volume;
  forecast: Forecast;
  heat: Heat;
  programs: List<{ name: string; failover?: { phase: string; activeInstance: string } }>;
  usage: List<Load>;
  slos: List<Slo>;
  migrations: List<Migration>;
  decisions: List<Decision>;
  explanation: Explanation;
}

/** The part of uPlot's interface that the console uses. */
declare class uPlot {
  constructor(options: object, data: (number | null)[][], target: HTMLElement);
  ctx: CanvasRenderingContext2D;
  bbox: { left: number; top: number; width: number; height: number };
  valToPos(value: number, scale: string, canvasPixels: boolean): number;
  setData(data: (number | null)[][]): void;
  setSize(size: { width: number; height: number }): void;
}
