// The JSON of the messages in inspect.proto. The gateway omits default values, writes 64-bit integers as strings, and
// bytes in base64.

type Int64 = string;
type Base64 = string;
/** Bytes, one in each character. */
type Key = string;
type Child = Node | string | false | null | undefined;

interface Answer {
  header?: { cluster_id?: Int64; member_id?: Int64; revision?: Int64 };
  local?: boolean;
}

interface Usage {
  name?: Base64;
  is_key?: boolean;
  keys?: Int64;
  live_bytes?: Int64;
  history_bytes?: Int64;
  children?: Usage[];
  more?: boolean;
  approximate?: boolean;
}

interface Change {
  revision?: Int64;
  deleted?: boolean;
  create_revision?: Int64;
  version?: Int64;
  lease?: Int64;
  value_bytes?: Int64;
  format?: string;
  text?: string;
  diff?: string;
  secret?: boolean;
}

interface Match {
  key?: Base64;
  in_value?: boolean;
}

interface Caller {
  user?: string;
  common_name?: string;
  address?: string;
  agent?: string;
}

interface Rate {
  caller?: Caller;
  name?: Base64;
  reads_per_second?: number;
  writes_per_second?: number;
  received_bytes_per_second?: number;
  sent_bytes_per_second?: number;
}

type Phase = "queue" | "log" | "quorum" | "apply" | "disk_read" | "send";

type SlowRequest = { [phase in Phase as `${phase}_micros`]?: Int64 } & {
  start_unix_millis?: Int64;
  caller?: Caller;
  method?: string;
  key?: Base64;
  range_end?: Base64;
  received_bytes?: Int64;
  sent_bytes?: Int64;
  outcome?: string;
  total_micros?: Int64;
};

interface Watcher {
  caller?: Caller;
  key?: Base64;
  range_end?: Base64;
  revisions_behind?: Int64;
}

interface MemberState {
  id?: Int64;
  name?: string;
  client_urls?: string[];
  learner?: boolean;
  reachable?: boolean;
  entries_behind?: Int64;
}

interface Sample {
  unix_millis?: Int64;
  reads_per_second?: number;
  writes_per_second?: number;
  p50_micros?: Int64;
  p99_micros?: Int64;
  db_bytes?: Int64;
  db_bytes_in_use?: Int64;
  resident_bytes?: Int64;
}

interface SyncTimes {
  file?: string;
  bounds_micros?: Int64[];
  counts?: Int64[];
}

interface TaskState {
  state?: string;
  detail?: string;
}

interface Overview extends Answer {
  leader?: Int64;
  members?: MemberState[];
  alarms?: { memberID?: Int64; alarm?: string }[];
  failures_tolerated?: number;
  backup?: TaskState;
  repair?: TaskState;
  samples?: Sample[];
  syncs?: SyncTimes[];
  disk_check?: string;
  quota_bytes?: Int64;
}

interface Finding {
  severity?: string;
  summary?: string;
  evidence?: string[];
  fix?: string[];
}

interface MemberSummary {
  id?: Int64;
  name?: string;
  release?: string;
  commit?: string;
  formats?: string;
  entries_behind?: Int64;
  db_bytes?: Int64;
  uptime_seconds?: Int64;
  errors?: { unix_millis?: Int64; message?: string }[];
}

interface Diagnosis {
  findings?: Finding[];
  notes?: Finding[];
  members?: MemberSummary[];
  elections?: { unix_millis?: Int64; term?: Int64; leader?: Int64 }[];
}

interface WatchEvent {
  type?: string;
  kv?: { key?: Base64; mod_revision?: Int64; value?: Base64 };
}

/** The response of each route below `/v3/`. */
interface Routes {
  "auth/authenticate": { token?: string };
  "trilith/usage": Answer & { total?: Usage; largest?: Usage[]; largest_approximate?: boolean; next?: Base64 };
  "trilith/history": Answer & { changes?: Change[]; next?: Int64; compact_revision?: Int64 };
  "trilith/find": Answer & { matches?: Match[]; next?: Base64; keys_searched?: Int64 };
  "trilith/activity": Answer & { total?: Rate; callers?: Rate[]; prefixes?: Rate[]; keys?: Rate[] };
  "trilith/slow": Answer & { requests?: SlowRequest[]; threshold_micros?: Int64 };
  "trilith/watchers": Answer & { watchers?: Watcher[]; count?: Int64 };
  "trilith/overview": Overview;
  "trilith/diagnose": Answer & { diagnosis?: Diagnosis };
}

/** A page's parameters from the URL, and the signal that ends it. */
interface Visit {
  params: URLSearchParams;
  signal: AbortSignal;
}
