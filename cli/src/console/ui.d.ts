// The types that the console's modules share.

/** An element's children. A false or missing value adds nothing. */
type Content = Node | string | false | null | undefined | Content[];
type Tone = "good" | "warning" | "bad" | "active" | "muted";
type SortKey = string | number | null | undefined;

/** The latest answer of a view. With both a value and an error, the value is out of date. */
interface Reading<T> {
  value?: T;
  error?: Error;
  receivedMs?: number;
}

interface Column<T> {
  title: Content;
  cell: (row: T) => Content;
  /** The column's name in a sort order. */
  sort?: string;
  /** What a list in the browser sorts by and searches. */
  key?: (row: T) => SortKey;
  style?: string;
}

interface ListOptions<T> {
  id: string;
  columns: Column<T>[];
  /** The initial sort column, with a leading minus for descending. */
  order: string;
  empty: Content;
  limit?: number;
  /** Shows only the first page, without a search. */
  brief?: boolean;
  filter?: Content;
  /** Identifies a row, so that its element and the focus stay with it when other rows arrive. */
  identity?: (row: T) => string;
}

/** What a button passes to the form of its action. */
interface Preset {
  /** Values that the user cannot change. */
  fixed?: Values;
  /** The revision from which `current` comes. The action is refused if the object has changed since. */
  ids?: Values;
  /** The settings of the object that is edited. */
  current?: Values;
  suggested?: Values;
  choices?: Record<string, string[]>;
  /** The page to open after a success, and the field that names its object. */
  next?: { page: string; field?: string };
}

/** One finding, or all those of one code and volume. */
interface Problem extends Finding {
  label: string;
  count: number;
  group: Group;
}

interface Series {
  name: string;
  tone: string;
  values: (number | null)[];
  /** The default is a line with a fill. Two edges, the upper one first, enclose a band. */
  style?: "plain" | "dashed" | "edge";
}

interface Mark {
  timeMs: number;
  text: string;
}

interface Chart {
  label: string;
  times: number[];
  series: Series[];
  fromMs: number;
  toMs: number;
  format: (value: number | null | undefined) => string;
  isBinary?: boolean;
  /** The top of the axis while all values are zero. */
  floor?: number;
  limit?: number | null;
  limitName?: string;
  marks?: Mark[];
}

/** The part of uPlot's interface that the console uses. */
declare class uPlot {
  constructor(options: object, data: (number | null)[][], target: HTMLElement);
  ctx: CanvasRenderingContext2D;
  bbox: { left: number; top: number; width: number; height: number };
  cursor: { idx?: number | null; left?: number };
  data: (number | null)[][];
  valToPos(value: number, scale: string, canvasPixels: boolean): number;
  setData(data: (number | null)[][]): void;
  redraw(paths: boolean, axes: boolean): void;
  destroy(): void;
}
