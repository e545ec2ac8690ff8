// The fields of the API's responses that the page reads. docs/openapi.json describes them.
declare namespace Wire {
  type Labels = Record<string, string>;
  type Who = { who: string; level: "read" | "submit" | "admin"; tenant: string | null; node: string };
  type Error = { code: string; message: string; remedy: string };
  type Event = { type: string; unix_ms: number; labels?: Labels; ready_us?: number } & Partial<
    Record<"tenant" | "node" | "machine" | "parent" | "job" | "name" | "reason" | "message", string>
  >;

  type Room = { memory_bytes: number };
  type Member = {
    id: string;
    name: string;
    address: string;
    life: string;
    role: string;
    is_cordoned: boolean;
    is_draining: boolean;
    capacity: Room;
  };
  type Cluster = { leader: string | null; nodes: Member[] };
  type Image = {
    image: string;
    id?: string;
    tenant: string;
    name: string | null;
    settled_percent: number | null;
    running: number;
  };
  type NodeFacts = {
    name: string | null;
    version: string;
    uptime_ms: number;
    running: number;
    forks: number;
    wire_bytes: number;
    served_bytes: number;
    memory: { total_bytes: number; available_bytes: number | null; used_bytes: number; limit_bytes?: number };
    cores: number;
    busy_cpu_millis: number;
    disk_total_bytes?: number;
    disk_free_bytes?: number;
    images: Image[];
  };
  type Resource = "machines" | "memory_bytes" | "vcpus" | "stored_bytes" | "builds";
  type Quota = { tenant: string; limits: Record<Resource, number | null>; used: Record<Resource, number> };
  type Residency = {
    settled_percent: number;
    is_settled: boolean;
    settled_after_us: number | null;
    data_bytes: number;
    resident_bytes: number;
    faults: number;
    wire_bytes: number;
    sources: { address: string; node: string | null; state: string }[];
    failed: { reason: string; detail: string } | null;
  };
  type Extents = { groups: number[]; residency: Residency | null };

  type Template = {
    name: string;
    image?: { id: string; digest: string | null; memory_bytes: number; vcpus: number; disk_bytes: number | null } | null;
    file_bytes?: number | null;
    building?: { stage: string } | null;
    damage?: string;
  };
  type Templates = { templates: Template[]; elsewhere?: Template[]; nodes?: Record<string, string[]>; unheard?: string[] };
  type Objects = { objects: { tenant: string; name: string; references: { kind: string; name: string }[] }[] };
  type Volume = {
    name: string;
    size_bytes: number;
    data_bytes: number;
    created_unix_ms: number;
    copies: string[];
    writer?: { machine: string } | null;
  };

  type Machine = {
    id: string;
    name?: string;
    template?: string;
    memory_bytes: number;
    vcpus: number;
    volumes?: { name: string; path: string; mode?: string }[];
    image: string;
    image_digest: string | null;
    origin_digest?: string;
    tenant: string;
    parent: string | null;
    state: "running" | "ended";
    lifecycle: string;
    ended: { reason: string; detail: string } | null;
    created_unix_ms: number;
    ready_us?: number;
    ready: { hostname: string; address: string | null } | null;
    labels?: Labels;
    ends_unix_ms?: number;
    task?: { job: string; task: number };
    node?: string;
  };
  type Machines = { machines: Machine[]; unheard?: string[]; saved?: string[] };
  type PausedMachine = Pick<Machine, "id" | "name" | "template" | "tenant" | "created_unix_ms" | "origin_digest"> & {
    labels: Labels;
    parent?: string;
    ready_us?: number;
  };
  type Paused = { machines: PausedMachine[] };
  type MachineDetails = {
    machine: Machine;
    usage: { pss_bytes: number; private_bytes: number; cpu_us: number } | null;
    residency: Residency | null;
    console: { tail: string };
  };
  type Effect = {
    name: string | null;
    address: string;
    port: number;
    protocol: string;
    sent_bytes: number;
    received_bytes: number;
  };
  type File = { kind: string; mode: number; size_bytes: number };
  type Change = { path: string; change: string; old: File | null; new: File | null; patch?: string };
  type Diff = { changes: Change[]; effects: Effect[]; incomplete?: Record<string, string> };
  type HistoryEvent = { id: string; kind: string; machine: string; unix_ms: number; source?: string; message?: string };
  type History = {
    id: string;
    events: HistoryEvent[];
    checkpoints: { id: string; unix_ms: number; message: string | null }[];
    effects: Effect[];
    claims: { key: string; machine: string; result: string | null }[];
  };

  type Job = {
    id: string;
    name: string | null;
    template: string;
    submitted_by: string;
    about: string;
    age_ms: number;
    for_ms: number;
    is_ended: boolean;
    tasks: number;
    cancelled?: number;
    counts: Record<"waiting" | "placed" | "succeeded" | "failed", number>;
  };
  type JobDetails = {
    job: Job;
    reasons: Record<string, number>;
    nodes: { node: string; name: string; placed: number; succeeded: number; failed: number }[];
    why_waiting: string[];
  };
  type Task = {
    task: number;
    is_success: boolean;
    status?: number;
    cut_bytes?: number;
    is_output_lost?: boolean;
    run?: { node: string; done_us: number | null };
  } & Partial<Record<"input" | "reason" | "detail" | "stdout" | "stdout_base64" | "stderr" | "stderr_base64", string>>;
}
