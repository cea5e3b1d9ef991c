#!/bin/bash
upgrade_with_backup
