#!/bin/bash
wc -l <input.txt >count.txt
